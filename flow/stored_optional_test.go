package flow_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// Older runs lack some stored fields. Each test removes such a field from the run "r", and checks the rule that then applies.

func (s *saga) removeFromCheckpoints(field string) {
	s.t.Helper()
	checkpoints := s.client.Database(s.db).Collection("flow_checkpoints")
	updated, err := checkpoints.UpdateMany(s.ctx(), bson.M{"_id.run": "r"}, bson.M{"$unset": bson.M{field: 1}})
	require.NoError(s.t, err)
	require.Positive(s.t, updated.ModifiedCount, field)
}

// removeFromSnapshot removes a member of the snapshot, or of the object that the earlier names in path select.
func (s *saga) removeFromSnapshot(path ...string) {
	s.t.Helper()
	patchSnapshot(s.fixture, s.e, "r", func(object map[string]any) {
		last := len(path) - 1
		for _, name := range path[:last] {
			object, _ = object[name].(map[string]any)
		}
		require.Contains(s.t, object, path[last])
		delete(object, path[last])
	})
}

// withAndWithout runs test twice, so that it shows which difference the field makes.
func withAndWithout(t *testing.T, test func(t *testing.T, s *rewindSaga, hasField bool)) {
	t.Helper()
	mongotest.SkipIfShort(t, "sends many commands")
	rewindCases(t, map[string]bool{"with": true, "without": false}, test)
}

func TestRewindWithoutKeysInShowsNoWrongKey(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.opts.KeepPeriods = 2
		s.begin(s.payment("a"), s.payment("b"), awaitParcel)
		s.rewind("step b")
		s.removeFromSnapshot("rewound", "keys_in")
		s.removeFromCheckpoints("key")
		keys := func(d *flow.Description) []string {
			return []string{d.IdempotencyKey("step a"), d.IdempotencyKey("step b")}
		}
		requireOnlyKeyOfB := func(d *flow.Description) {
			t.Helper()
			_, wasSent := s.appliedKeys.Load(keys(d)[1])
			require.True(t, wasSent)
			require.Empty(t, keys(d)[0])
		}

		unreached := s.describe(s.e, "r")
		s.proceed()
		requireOnlyKeyOfB(unreached)
		require.Equal(t, []string{"", ""}, keys(s.describe(s.e, "r")), "a finished step could be a copy")

		s.rewind("step b")
		s.proceed()
		requireOnlyKeyOfB(s.describe(s.e, "r"))
		ended, err := s.e.DescribePeriod(s.ctx(), "r", 2)
		require.NoError(t, err)
		require.Equal(t, []string{"", ""}, keys(ended))
	})
}

func TestRewindWithoutExceptionsKeepsThoseThatItNames(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), s.step("b"), s.step("c"), awaitParcel)
		s.rewind("step a", "step c")
		s.removeFromSnapshot("exceptions")

		s.proceed()

		s.requireOutcome("WAITING", "a", "b", "c", "a", "b")
	})
}

func TestSignalPrecedesACancellationWithoutFirstLaterSignal(t *testing.T) {
	withAndWithout(t, func(t *testing.T, s *rewindSaga, hasField bool) {
		s.begin(awaitParcel, s.payment("ship"))
		require.NoError(t, s.e.Cancel(s.ctx(), "r"))
		if !hasField {
			s.removeFromSnapshot("cancelled", "first_later_signal")
		}

		s.signal("shipped")

		if hasField {
			s.requireOutcome("CANCELLED")
		} else {
			s.requireOutcome("DONE", "ship")
		}
	})
}

func TestPeriodThatWasNotRecordedLeavesAGapInTheNumbers(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.opts.KeepPeriods = 10
		s.begin(s.step("a"), awaitParcel)
		for range 2 {
			s.rewind("step a")
			s.proceed()
		}
		patchSnapshot(s.fixture, s.e, "r", func(run map[string]any) { run["ended_periods"] = run["ended_periods"].([]any)[:1] })

		s.rewind("step a")

		d := s.describe(s.e, "r")
		require.Len(t, d.EndedPeriods, 2)
		require.Equal(t, []int{1, 3, 4}, []int{d.EndedPeriods[0].Number, d.EndedPeriods[1].Number, d.Period})
	})
}

// Terminate and a rerun have not always cleared the member "undoing".
func TestLeftOverDecisionToUndoIsIgnored(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("refund a")
		s.begin(s.charge("a"), rejectOrder)
		decision := snapshotFields(s.fixture, s.e, "r")["undoing"]
		require.NotNil(t, decision)
		leaveDecision := func() { patchSnapshot(s.fixture, s.e, "r", func(run map[string]any) { run["undoing"] = decision }) }
		require.NoError(t, s.e.Terminate(s.ctx(), "r", ""))
		leaveDecision()
		require.Equal(t, "open", s.describe(s.e, "r").Actions[0].State)

		s.deploy(s.charge("b"))
		_, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Rerun: true})
		require.NoError(t, err)
		leaveDecision()
		s.advance(time.Minute)

		s.requireOutcome("DONE", "charge a", "refund a", "charge b")
	})
}
