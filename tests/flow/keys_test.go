package flow_test

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// keyedSaga records the idempotency key that each attempt has seen.
type keyedSaga struct {
	*saga
	mu   sync.Mutex
	seen map[string][]string // by the name of the call
}

func withKeyedSaga(t *testing.T, test func(t *testing.T, s *keyedSaga)) {
	t.Helper()
	onAnyServer(t, func(t *testing.T, f *fixture) {
		s := &keyedSaga{saga: newSaga(f), seen: map[string][]string{}}
		s.opts.KeepPeriods = 5
		test(t, s)
	})
}

func (s *keyedSaga) record(ctx context.Context, name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seen[name] = append(s.seen[name], flow.IdempotencyKey(ctx))
}

// keys returns the keys of the attempts of a call, without consecutive repetitions.
func (s *keyedSaga) keys(name string) []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Compact(slices.Clone(s.seen[name]))
}

// request is a step that calls the service.
func (s *keyedSaga) request(name string) call {
	return func(c *flow.Context) error {
		return flow.Do(c, name, func(ctx context.Context) error { s.record(ctx, "step "+name); return s.serve(ctx, name) })
	}
}

// beginWithAction is like begin. The run first calls the action "hold" under the name "x".
func (s *keyedSaga) beginWithAction(calls ...call) {
	e := s.newEngine()
	hold := flow.RegisterAction(e, "hold", func(ctx context.Context, _ int) (int, error) {
		s.record(ctx, "action x")
		return 0, s.serve(ctx, "hold")
	}, func(ctx context.Context, _, _ int) error {
		s.record(ctx, "undo x")
		return s.serve(ctx, "release")
	})
	s.deployOn(e, func(c *flow.Context) error { _, err := hold.Do(c, "x", 0); return err }, inOrder(calls...))
	start(s.fixture, s.w, "r", 0)
	s.drain(e)
}

// requireOnlyKeys requires that all attempts of each call have seen the key that d reports.
func (s *keyedSaga) requireOnlyKeys(d *flow.Description, names ...string) {
	s.t.Helper()
	for _, name := range names {
		require.Len(s.t, d.IdempotencyKey(name), 32, name)
		require.Equal(s.t, s.keys(name), []string{d.IdempotencyKey(name)}, name)
	}
}

func (s *keyedSaga) current() *flow.Description { return s.describe(s.e, "r") }

func TestDescribeShowsTheKeysThatTheStepsSee(t *testing.T) {
	withKeyedSaga(t, func(t *testing.T, s *keyedSaga) {
		s.loseReplies("retrying")
		s.begin(s.request("finished"), s.request("retrying"), s.request("later"), waitFor("go"))

		early := s.current()
		require.Equal(t, "step retrying", early.Pending[0].Name)
		require.Equal(t, "step retrying", early.FailedAttempts[0].Name)
		require.Empty(t, s.keys("step later"))
		s.replies.Clear()
		s.advance(time.Minute)

		for _, d := range []*flow.Description{early, s.current()} {
			s.requireOnlyKeys(d, "step finished", "step retrying", "step later")
			require.Empty(t, d.IdempotencyKey("signal go#1"))
		}
		require.NotEqual(t, s.keys("step finished"), s.keys("step later"))
	})
}

func TestDescribeShowsTheKeyOfAStepInProgress(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	withKeyedSaga(t, func(t *testing.T, s *keyedSaga) {
		pass, reached, open := newGate(s.fixture)
		s.replies.Store("slow", func() error { pass(); return nil })
		s.deploy(s.request("slow"))
		start(s.fixture, s.w, "r", 0)
		drained := s.drainAside(s.e)
		s.awaitClosed(reached)

		d := s.current()

		open()
		s.awaitClosed(drained)
		require.Empty(t, d.Checkpoints)
		s.requireOnlyKeys(d, "step slow")
	})
}

func TestDescribeShowsTheKeysOfAnActionAndItsUndo(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	withKeyedSaga(t, func(t *testing.T, s *keyedSaga) {
		s.loseReplies("hold")
		s.beginWithAction(s.request("undo x"), rejectOrder)
		holding := s.current()
		s.replies.Clear()
		s.loseReplies("release")
		s.advance(time.Minute)
		undoing := s.current()
		require.Equal(t, "undo x", undoing.Pending[0].Name)
		s.replies.Clear()
		s.advance(time.Minute)
		s.requireActions("x undone")
		undone := s.current()
		startWith(s.fixture, s.w, "r", rerun)

		for _, d := range []*flow.Description{holding, undoing, undone, s.describePeriod(s.e, 1)} {
			s.requireOnlyKeys(d, "action x", "undo x", "step undo x")
			require.Equal(t, d.IdempotencyKey("action x"), d.IdempotencyKey("step x"))
			require.NotEqual(t, d.IdempotencyKey("undo x"), d.IdempotencyKey("action x"))
			require.NotEqual(t, d.IdempotencyKey("undo x"), d.IdempotencyKey("step undo x"))
		}
	})
}

func TestDescribeShowsTheSameKeyAfterResume(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	withKeyedSaga(t, func(t *testing.T, s *keyedSaga) {
		s.decline("pay")
		s.begin(s.request("pay"))
		s.replies.Clear()
		s.loseReplies("pay")
		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)
		retrying := s.current()
		require.Equal(t, "retry 1 pay", retrying.Pending[0].Name)
		s.replies.Clear()
		s.advance(time.Minute)
		done := s.current()
		require.Equal(t, []string{"step pay", "retry 1 pay"}, namesOfCheckpoints(done))
		startWith(s.fixture, s.w, "r", rerun)

		for _, d := range []*flow.Description{retrying, done, s.describePeriod(s.e, 1)} {
			s.requireOnlyKeys(d, "step pay")
			require.Equal(t, d.IdempotencyKey("step pay"), d.IdempotencyKey("retry 1 pay"))
		}
	})
}

func TestRewindKeepsTheKeysOfKeptSteps(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withKeyedSaga(t, func(t *testing.T, s *keyedSaga) {
		s.begin(s.request("a"), s.request("b"), s.request("c"), s.request("excepted"), waitFor("go"))
		rewindPaused(s.fixture, s.e, "step b", "step excepted")
		beforeRepeat := s.current()
		s.drain(s.e)
		rewindPaused(s.fixture, s.e, "step c", "step excepted")
		s.drain(s.e)

		b, c := s.keys("step b"), s.keys("step c")
		require.Len(t, b, 2)
		require.Len(t, c, 3)
		for d, want := range map[*flow.Description][]string{
			s.describePeriod(s.e, 1): {b[0], c[0]}, beforeRepeat: {b[1], c[1]},
			s.describePeriod(s.e, 2): {b[1], c[1]}, s.current(): {b[1], c[2]},
		} {
			s.requireOnlyKeys(d, "step a", "step excepted")
			require.Equal(t, want, []string{d.IdempotencyKey("step b"), d.IdempotencyKey("step c")}, "period %d", d.Period)
		}
	})
}

func TestRewindKeepsTheKeysOfAnActionAndOfAResumedStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withKeyedSaga(t, func(t *testing.T, s *keyedSaga) {
		s.decline("pay")
		s.beginWithAction(keepActions, s.request("pay"), s.request("ship"))
		s.replies.Clear()
		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)

		rewindPaused(s.fixture, s.e, "step ship")
		s.drain(s.e)

		d := s.current()
		s.requireOnlyKeys(d, "action x", "step pay")
		require.Equal(t, d.IdempotencyKey("step pay"), d.IdempotencyKey("retry 1 pay"))
		require.Equal(t, s.keys("step ship")[1], d.IdempotencyKey("step ship"))
	})
}

func TestDescribeShowsTheKeyOfAnUndoAcrossRewinds(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withKeyedSaga(t, func(t *testing.T, s *keyedSaga) {
		s.beginWithAction(s.request("ship"), waitFor("go"), rejectOrder)
		rewindPaused(s.fixture, s.e, "step ship")
		rewound := s.current()

		s.signal("go")

		s.requireActions("x undone")
		for _, d := range []*flow.Description{rewound, s.current()} {
			s.requireOnlyKeys(d, "action x", "undo x")
		}
	})
}

func TestEndedPeriodShowsItsOwnKeys(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	withKeyedSaga(t, func(t *testing.T, s *keyedSaga) {
		s.begin(s.request("pay"), waitFor("go"), continueAsNew)
		s.signal("go")
		s.signal("go")

		var described []string
		for number := 1; number <= 3; number++ {
			described = append(described, s.describePeriod(s.e, number).IdempotencyKey("step pay"))
		}
		require.Equal(t, s.keys("step pay"), described)
	})
}

func TestCallsOtherThanStepsHaveNoKey(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	withKeyedSaga(t, func(t *testing.T, s *keyedSaga) {
		e := s.newEngine()
		child := registerShortJob(e)
		s.deployOn(e, sleepFor("nap", time.Second), waitFor("go"), awaitsChild(child, "child"), func(c *flow.Context) error {
			flow.Now(c, "today")
			return flow.Sleep(c, "long", time.Hour)
		})
		start(s.fixture, s.w, "r", 0)
		s.signal("go")
		s.advance(time.Second)
		rewindPaused(s.fixture, e, "now today")
		s.drain(e)

		d := s.current()
		names := append(namesOfCheckpoints(d), d.Pending[0].Name)
		require.Equal(t, []string{"sleep nap", "signal go#1", "start child", "child child", "now today", "sleep long"}, names)
		for _, name := range append(names, "", "nap", "blocked", "deadline", "keep x", "select x", "map x", "version") {
			require.Empty(t, d.IdempotencyKey(name), name)
		}
	})
}

func TestLogOfAFailedAttemptHasItsKey(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	withKeyedSaga(t, func(t *testing.T, s *keyedSaga) {
		s.loseReplies("pay")
		s.beginWithAction(s.request("pay"))
		s.decline("pay")
		s.loseReplies("release")
		s.advance(time.Minute)

		var logged []string
		for line := range strings.Lines(s.log.String()) {
			if _, message, isFailure := strings.Cut(line, `msg="flow: step failed and `); isFailure {
				message, _, _ = strings.Cut(message, `"`)
				_, key, _ := strings.Cut(line, " idempotency_key=")
				logged = append(logged, message+" "+strings.Fields(key + " none")[0])
			}
		}
		pay, undo := s.keys("step pay")[0], s.keys("undo x")[0]
		require.Equal(t, []string{"will be retried " + pay, "will not be retried " + pay, "will be retried " + undo}, logged)
	})
}
