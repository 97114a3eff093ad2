package main

import (
	"context"
	"fmt"
	"html"
	"net/url"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// deployFixture is a queue whose engine can be replaced, as by a deploy.
type deployFixture struct {
	*flowFixture
	store *mongostore.Store
}

func newDeployFixture(t *testing.T) *deployFixture {
	t.Helper()
	mongotest.SkipIfShort(t, "sends many commands")
	s := &deployFixture{flowFixture: newQueueWithRuns(t)}
	s.clock, s.now = mongostoretest.NewClock(time.Now().Add(-time.Hour)), time.Now
	s.store = storetest.New(t, s.client, mongostore.Config{Database: s.db.Name(), Clock: s.clock})
	t.Cleanup(func() { require.NoError(t, s.store.Close(context.Background())) })
	return s
}

// drain executes the due runs. The clock catches up with real time, but must not pass it: the command ignores failures in the future.
func (s *deployFixture) drain(t *testing.T) {
	t.Helper()
	s.clock.Advance(max(time.Since(s.clock.Now()), 0))
	_, err := s.engine.Drain(t.Context())
	require.NoError(t, err)
}

// changedCode is the part of a workflow that a deploy changes. i is the run's input.
type changedCode func(c *flow.Context, child *flow.Workflow[int, int], i int, isWrong bool)

// deploy replaces the engine. Its workflow executes code and i further steps, and then waits for a signal.
func (s *deployFixture) deploy(t *testing.T, code changedCode, isWrong bool) *flow.Workflow[int, int] {
	s.engine = storetest.NewEngine(t, s.store, flow.Options{})
	child := flow.Register(s.engine, "child", func(*flow.Context, int) (int, error) { return 0, nil })
	return flow.Register(s.engine, "order", func(c *flow.Context, i int) (int, error) {
		code(c, child, i, isWrong)
		for n := range i {
			doNothing(c, fmt.Sprint("later ", n))
		}
		return flow.WaitForSignal[int](c, "go", 0)
	})
}

// block starts runs with the right code, and wakes them with the wrong code. Each run's input is its index.
func (s *deployFixture) block(t *testing.T, code changedCode, ids ...string) {
	t.Helper()
	order := s.deploy(t, code, false)
	for i, id := range ids {
		_, err := order.Start(t.Context(), id, i)
		require.NoError(t, err)
	}
	s.drain(t)
	s.deploy(t, code, true)
	for _, id := range ids {
		require.NoError(t, s.engine.Signal(t.Context(), id, "go", 1, ""))
	}
	s.drain(t)
}

func doNothing(c *flow.Context, step string) {
	_ = flow.Do(c, step, func(context.Context) error { return nil })
}

func renameIf(isWrong bool, name string) string {
	return map[bool]string{false: name, true: "new" + name}[isWrong] // without a space, so that no run's ID is a word of the new name
}

func renameStep(name func(i int) string) changedCode {
	return func(c *flow.Context, _ *flow.Workflow[int, int], i int, isWrong bool) {
		doNothing(c, renameIf(isWrong, name(i)))
	}
}

func renameChild(c *flow.Context, child *flow.Workflow[int, int], _ int, isWrong bool) {
	_, _ = flow.RunChild(c, child, c.ChildID(renameIf(isWrong, "ship")), 0)
}

type (
	quoteInCents struct{ Cents int }
	quoteInEuros struct{ Euros int }
)

func loseMember(c *flow.Context, _ *flow.Workflow[int, int], i int, isWrong bool) {
	if name := fmt.Sprint("quote ", c.RunID(), " ", i); isWrong {
		_, _ = flow.Step(c, name, func(context.Context) (quoteInEuros, error) { return quoteInEuros{1}, nil })
	} else {
		_, _ = flow.Step(c, name, func(context.Context) (quoteInCents, error) { return quoteInCents{100}, nil })
	}
}

func turnDoIntoStep(c *flow.Context, _ *flow.Workflow[int, int], _ int, isWrong bool) {
	if isWrong {
		_, _ = flow.Step(c, "mail "+c.RunID(), func(context.Context) (int, error) { return 1, nil })
	} else {
		doNothing(c, "mail "+c.RunID())
	}
}

const (
	missedCallPrefix = `workflow "order" does not reach the stored call `
	missedCallRemedy = "Keep the old code for"
	blockedRunsPage  = "?queue=-&page=stuck&only=blocked"
)

func (s *deployFixture) doctorProblems(t *testing.T) (problems []string) {
	t.Helper()
	for _, f := range s.requireRun(t, "doctor -flow -json", exitProblemFound).jsonLines(t) {
		if f["level"] == string(severityBad) {
			problems = append(problems, fmt.Sprint(f["what"], " -> ", f["do"]))
		}
	}
	return problems
}

// listItems returns the text of each item of a page's first list with the given class, and the URL of its first link.
func (m servedMonitor) listItems(page, class string) (texts, links []string) {
	m.t.Helper()
	body := m.requireText(page, `<ul class="`+class+`"`)
	require.NotContains(m.t, body, "<script>x")
	require.NotContains(m.t, body, "\x1b")
	list := regexp.MustCompile(`(?s)<ul class="` + class + `".*?</ul>`).FindString(body)
	for _, item := range regexp.MustCompile(`(?s)<li>.*?href="(.*?)".*?</li>`).FindAllStringSubmatch(list, -1) {
		texts = append(texts, html.UnescapeString(regexp.MustCompile(`<.*?>`).ReplaceAllString(item[0], "")))
		links = append(links, html.UnescapeString(item[1]))
	}
	return texts, links
}

func requireLine(t *testing.T, line string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		require.Contains(t, line, part)
	}
}

func TestWrongDeployIsOneLineWithARemedy(t *testing.T) {
	t.Parallel()
	long, hostile := strings.Repeat("long ", 150)+"end", "<script>x</script>\n"+unprintable
	named := func(name string) changedCode { return renameStep(func(int) string { return name }) }
	for name, c := range map[string]struct {
		code               changedCode
		difference, remedy string
	}{
		"step":    {named("charge"), missedCallPrefix + `"step charge"`, missedCallRemedy},
		"child":   {renameChild, missedCallPrefix + `"start */ship"`, missedCallRemedy},
		"loop":    {renameStep(func(i int) string { return fmt.Sprint("item", 5*i) }), missedCallPrefix + `"step item*"`, missedCallRemedy},
		"long":    {named(long), missedCallPrefix + `"step ` + long + `"`, missedCallRemedy},
		"hostile": {named(hostile), missedCallPrefix + `"step <script>x</script>\n\x`, missedCallRemedy},
		"added":   {addStep, missedCallPrefix + `"step charge", but stops at the new call "step check *"`, `&& !c.HasCall("step check `},
		"Do":      {turnDoIntoStep, "the checkpoint step mail * cannot be decoded into int", "give the Step a new name"},
		"member":  {loseMember, `the checkpoint step quote * * has the member "Cents"`, "Keep a field with that JSON name"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newDeployFixture(t)
			s.block(t, c.code, "alice", "a", "order-17", hostile)

			problems := s.doctorProblems(t)
			require.Len(t, problems, 1)
			requireLine(t, problems[0], "4 runs are blocked", c.difference, c.remedy, "retry -all")
			s.requireRun(t, "doctor -flow", exitProblemFound, "4 runs are blocked")
			s.requireRun(t, "stuck -flow -causes", exitOK, c.difference, "-> ")
			counts := s.requireRun(t, "stuck -flow -causes -json", exitOK).jsonLines(t)
			require.Len(t, counts, 1)
			require.EqualValues(t, 4, counts[0]["count"])
			require.Contains(t, counts[0]["remedy"], c.remedy)
			retry := s.run(t, "retry", "-flow", "-cause", counts[0]["cause"].(string))
			require.Contains(t, retry.out+retry.err, "4 runs")

			m := s.startMonitor(t)
			findings, links := m.listItems("?queue=-", "problems")
			require.Len(t, findings, 1)
			requireLine(t, findings[0], "4 runs are blocked", c.difference, c.remedy)
			m.requireText(links[0], "4 of 4 have this cause")
			m.requireText(blockedRunsPage+"&cause="+url.QueryEscape(strings.Split(c.difference, `\`)[0]), "4 of 4 have this cause")
			groups, _ := m.listItems(blockedRunsPage, "causes")
			require.Len(t, groups, 1)
			requireLine(t, groups[0], "4 "+c.difference, c.remedy)

			whole := s.describe(t, "alice").Summary.Outcome
			require.Contains(t, html.UnescapeString(m.requireText("?queue=-&page=execution&id=alice", "<h2>Blocked</h2>")), whole)
			s.terminalColumns = 80
			s.requireRun(t, "show -flow alice", exitOK, strings.Split(whole, "\n")...)
			require.Equal(t, exitOK, s.run(t, "show", "-flow", hostile).code)
		})
	}
}

func addStep(c *flow.Context, _ *flow.Workflow[int, int], _ int, isWrong bool) {
	if isWrong {
		doNothing(c, "check "+c.RunID())
	}
	doNothing(c, "charge")
}

func TestCauseOfOneRunWithANewCallSelectsThatRun(t *testing.T) {
	t.Parallel()
	s := newDeployFixture(t)
	s.block(t, addStep, "alice")

	cause := s.requireRun(t, "stuck -flow -causes -json", exitOK).jsonLines(t)[0]["cause"].(string)

	require.Contains(t, cause, `the new call "step check alice"`)
	retry := s.run(t, "retry", "-flow", "-cause", cause)
	require.Contains(t, retry.out+retry.err, "1 run")
	s.startMonitor(t).requireText(blockedRunsPage+"&cause="+url.QueryEscape(cause), "1 of 1")
}

func TestEachDifferenceHasItsOwnLine(t *testing.T) {
	t.Parallel()
	s := newDeployFixture(t)
	s.block(t, func(c *flow.Context, child *flow.Workflow[int, int], i int, isWrong bool) {
		switch {
		case i < 3:
			renameChild(c, child, i, isWrong)
		case i < 5:
			loseMember(c, child, i, isWrong)
		case i < 10:
			doNothing(c, renameIf(isWrong, string(rune('p'+i))))
		case isWrong:
			panic("nil map")
		}
	}, strings.Split("abcdefghijk", "")...)

	problems := s.doctorProblems(t)
	require.Len(t, problems, 7)
	requireLine(t, problems[0], "3 runs are blocked", `"start */ship"`, missedCallRemedy)
	requireLine(t, problems[1], "2 runs are blocked", `"Cents"`, "with that JSON name")
	requireLine(t, problems[2], "1 run is blocked", `"step u"`, "retry -yes")
	requireLine(t, problems[5], "and 2 more causes", "stuck -causes")
	requireLine(t, problems[6], "1 run is blocked", "panic: nil map", "deploy a fix")
	require.Len(t, s.requireRun(t, "stuck -flow -causes -json", exitOK).jsonLines(t), 8)

	m := s.startMonitor(t)
	findings, links := m.listItems("?queue=-", "problems")
	require.Len(t, findings, 5)
	requireLine(t, findings[0], "3 runs are blocked", `"start */ship"`, missedCallRemedy)
	requireLine(t, findings[1], "2 runs are blocked", `"Cents"`, "with that JSON name")
	requireLine(t, findings[3], "4 more causes")
	requireLine(t, findings[4], "1 run is blocked", "panic: nil map")
	m.requireText(links[1], "2 of 11 have this cause")
	groups, _ := m.listItems(blockedRunsPage, "causes")
	require.Len(t, groups, 8)
}

func TestMisspeltMemberBlocksTheRun(t *testing.T) {
	t.Parallel()
	s := newDeployFixture(t)
	s.engine = storetest.NewEngine(t, s.store, flow.Options{})
	flow.Register(s.engine, "order", func(c *flow.Context, _ quoteInCents) (quoteInCents, error) {
		return flow.Step(c, "quote", func(context.Context) (quoteInCents, error) { return quoteInCents{}, context.DeadlineExceeded })
	})
	s.requireRun(t, `start -yes order a {"Cent":1}`, exitOK, "misspelt")
	s.requireRun(t, `start -yes order b {"Cents":1}`, exitOK)
	s.drain(t)
	s.requireRun(t, "pause -flow -yes b", exitOK)
	resolve := s.run(t, "resolve", "-yes", "b", "step quote", `{"Cent":1}`)
	require.Equal(t, exitOK, resolve.code, resolve.err)
	require.Contains(t, resolve.out+resolve.err, "misspelt")
	s.requireRun(t, "resume -flow -yes b", exitOK)
	s.drain(t)

	problems := s.doctorProblems(t)
	require.Len(t, problems, 2)
	requireLine(t, problems[0], `rewind the run to "step quote", and resolve it again`, `"Cent"`, "with that JSON name")
	requireLine(t, problems[1], `the input of workflow "order" has the member "Cent"`, "terminate the run, and start another")
}
