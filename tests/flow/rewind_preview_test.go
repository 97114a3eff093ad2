package flow_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func (s *rewindSaga) preview(from string, except ...string) runquery.Preview {
	s.t.Helper()
	s.pause("r")
	preview, err := runquery.ControlOf(s.operator).Preview(s.ctx(), runquery.Repair{Run: "r", Call: from, Except: except})
	require.NoError(s.t, err)
	return preview
}

// rewindSections returns each call with its marks, by the title of its section.
func rewindSections(preview runquery.Preview) map[string][]string {
	sections := map[string][]string{}
	for _, section := range preview.Sections {
		for _, c := range section.Calls {
			sections[section.Title] = append(sections[section.Title], strings.Join(append([]string{c.Name}, c.Marks...), ", "))
		}
	}
	return sections
}

func TestRewindPreviewListsEveryEffectAndWritesNothing(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		e := s.newEngine()
		s.loseReplies("tip")
		s.beginOn(e, s.step("kept"), s.echo, s.echo, s.payment("pay"), s.child(e, "c", s.child(e, "g", s.payment("fee"))),
			inParallel(s.payment("tip"), awaitParcel))
		s.sendItems("x", "y")
		s.pause("r")
		var commands mongotest.Commands
		client := s.server.Client(t, options.Client().SetMonitor(commands.Monitor()))
		control := runquery.ControlOf(s.engineOn(client, mongostore.Config{Clock: s.clock}, flow.Options{}))

		preview, err := control.Preview(s.ctx(), runquery.Repair{Run: "r", Call: "signal item#1", Except: []string{"step y"}})
		require.NoError(t, err)
		require.Equal(t, map[string][]string{
			"Steps that run again":                     {"step x", "step pay, IgnoreCancel", "step fee, IgnoreCancel, in run g"},
			"Steps that had begun, and start over":     {"step tip, IgnoreCancel"},
			"Signals that are discarded":               {"signal item#1"},
			"Signals that become unread again":         {"signal item#2"},
			"Children that are deleted, and run again": {"start c", "start g, in run c"},
			"Waits and other calls that start afresh":  {"signal shipped#1"},
			"Exceptions, which are kept":               {"step y"},
		}, rewindSections(preview))
		require.Contains(t, preview.Notes[0], "new idempotency key")
		for _, section := range preview.Sections {
			for _, c := range section.Calls {
				_, err := control.Preview(s.ctx(), runquery.Repair{Run: "r", Call: "signal item#1", Except: []string{c.Name}})
				require.Equal(t, c.MayExcept, err == nil, "%s: %v", c.Name, err)
			}
		}
		preview, err = control.Preview(s.ctx(), runquery.Repair{Run: "r", Call: "step tip", Resolves: true})
		require.NoError(t, err)
		require.Contains(t, strings.Join(preview.Notes, " "), runquery.UncheckedJSONWarning)
		require.Subset(t, []string{"find", "aggregate", "getMore", "listCollections"}, commands.Names())
	})
}

func TestRewindPreviewMarksOnlyConcurrentBranches(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		late := func(name string) call { return inOrder(sleepFor(name, time.Hour), s.step(name)) }
		branches := make([]call, 11) // the number of branch 1 is a prefix of that of branch 10
		for i := range branches {
			branches[i] = inOrder()
		}
		own := inOrder(s.step("from"), s.step("next"), inParallel(s.step("nested")))
		branches[1] = inOrder(inParallel(own, late("sibling")), s.step("joined"), inParallel(inOrder(), s.step("later")))
		branches[10] = inParallel(late("cousin"))
		s.begin(inParallel(branches...), s.step("last"))
		s.advance(time.Hour)
		require.ElementsMatch(t, []string{
			"step from", "step next", "step nested", "step joined", "step later", "step last",
			"step sibling, in another branch", "step cousin, in another branch",
		}, rewindSections(s.preview("step from"))["Steps that run again"])
	})
}

func TestRewindPreviewListsAKeptChildThatHasFailed(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		e := s.newEngine()
		s.beginOn(e, awaitsChild(registerProcedure(e, "c", rejectOrder), "c", s.step("a")))
		require.Equal(t, []string{"child c"}, rewindSections(s.preview("step a"))["Children that have not succeeded, and do not run again"])
	})
}

func TestRewindPreviewAccompaniesARefusalThatAnExceptionAvoids(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), s.charge("x"))
		s.pause("r")
		preview, err := runquery.ControlOf(s.operator).Preview(s.ctx(), runquery.Repair{Run: "r", Call: "step a"})
		s.requireRefusal(err, "exception")
		require.Equal(t, map[string][]string{"Steps that run again": {"step a", "step x, action"}}, rewindSections(preview))
		require.Contains(t, strings.Join(s.preview("step a", "step x").Notes, " "), "undoes the actions")
	})
}

func TestRewindRefusesTheTokenOfAnOutdatedPreview(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		confirm := func(preview runquery.Preview) error {
			s.pause("r")
			return runquery.ControlOf(s.operator).Repair(s.ctx(), runquery.Repair{Run: "r", Call: "step a"}, preview.Token)
		}
		s.begin(s.step("a"), s.echo, awaitParcel)
		outdated := s.preview("step a")
		s.sendItems("x")
		s.proceed()
		s.requireUnchangedBy(func() { s.requireRefusal(confirm(outdated), "since the preview") })

		current := s.preview("step a")
		require.False(t, current.IsRepeat)
		s.signal("unrelated")
		require.NoError(t, confirm(current))
		require.True(t, s.preview("step a").IsRepeat)
		s.requireUnchangedBy(func() { require.NoError(t, confirm(current)) })
		s.proceed()
		s.requireRefusal(confirm(current), "since the preview")
		s.requireOutcome("WAITING", "a", "x", "a", "x")
	})
}

func TestRewindPreviewMarksAResolvedStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.beginRetrying()
		s.resolve("step b", nil, nil)
		require.Equal(t, []string{"step a", "step b, was resolved by hand"}, rewindSections(s.preview("step a"))["Steps that run again"])
	})
}
