package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestResolveStepEndsARefundThatRetriesForever(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("refund")
		s.begin(func(c *flow.Context) error { return errors.Join(s.orRefund(awaitParcel)(c), s.step("deactivate")(c)) })
		s.cancel()
		s.advance(time.Minute)
		s.resolve("step refund", nil, nil)
		s.drain(s.e)
		require.Equal(t, []string{"refund"}, s.effects.all(), "the run stays paused")

		s.proceed() // before the backoff ends
		s.requireOutcome("CANCELLED", "refund", "deactivate")
		require.Equal(t, []string{"refund", "refund"}, s.requests.all())
		require.Equal(t, []string{"step refund"}, s.checkpointsWhere(func(cp flow.Checkpoint) bool { return cp.Resolved }))
		resolved := s.describe(s.e, "r").Checkpoints[1]
		require.Equal(t, 2, resolved.Attempts)
		require.Equal(t, time.Minute, resolved.Duration)
	})
}

func TestResolveStepAfterARewindReplacesTheResult(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	type resultCase struct {
		result any
		effect string
	}
	cases := map[string]resultCase{"Value": {70, "charge 70"}, "Nil": {nil, "charge 0"}}
	rewindCases(t, cases, func(t *testing.T, s *rewindSaga, tc resultCase) {
		s.beginWithWrongTax()
		require.ErrorIs(t, s.tryResolve("step tax", tc.result, nil), flow.ErrFinished)
		s.rewind("step tax")
		s.resolve("step tax", "the wrong type", nil)
		s.proceed()
		requireBlockedBy(s.fixture, s.e, "r", "step tax")

		s.rewind("step tax")
		s.resolve("step tax", tc.result, nil)
		s.proceed()
		s.requireOutcome("DONE", "order", tc.effect)
	})
}

func TestResolveStepWithAFailureReturnsAStepErrorThatResumeRetries(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		var failure atomic.Pointer[flow.StepError]
		s.loseReplies("b")
		s.begin(func(c *flow.Context) error {
			err := s.request("b")(c)
			if stepErr, ok := errors.AsType[*flow.StepError](err); ok {
				failure.Store(stepErr)
			}
			return err
		})
		s.resolve("step b", nil, errors.New("account closed"))
		s.proceed()
		s.requireOutcome("FAILED", "b")
		require.EqualError(t, failure.Load(), `flow: step "b" failed: account closed`)

		require.NoError(t, s.e.Resume(s.ctx(), "r"))
		s.drain(s.e)
		s.resolve("retry 1 b", nil, nil)
		s.proceed()
		s.requireOutcome("DONE", "b")
	})
}

func TestResolveStepKeepsTheFirstOutcome(t *testing.T) {
	rewindTest(t, func(_ *testing.T, s *rewindSaga) {
		s.beginRetrying()
		s.hookOperator("insert flow_checkpoints", sync.OnceFunc(func() { s.expectNoError(s.e.ResolveStep(s.ctx(), "r", "step b", 1, nil)) }))
		s.requireRefusal(s.tryResolve("step b", 2, nil), "already has an outcome")
		s.requireUnchangedBy(func() {
			s.resolve("step b", 1, nil)
			s.requireRefusal(s.tryResolve("step b", 2, nil), "already has an outcome")
			s.requireRefusal(s.tryResolve("step b", nil, errOrderRejected), "already has an outcome")
			s.requireRefusal(s.tryResolve("step a", nil, nil), "already has an outcome")
		})
	})
}

func TestResolveStepRejectsInvalidArguments(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("b")
		s.begin(inParallel(s.request("b"), awaitParcel, sleepFor("nap", time.Hour)), s.step("later"))
		s.requireUnchangedBy(func() {
			for _, name := range []string{"", "b", "step later", "undo b", "sleep nap", "signal shipped#1", "blocked"} {
				requireInvalidField(t, s.tryResolve(name, nil, nil), "call")
			}
			requireInvalidField(t, s.tryResolve("step b", 1, errOrderRejected), "failure")
			requireInvalidField(t, s.tryResolve("step b", make(chan int), nil), "result")
			err := s.tryResolve("step b", strings.Repeat("x", 15<<20), nil)
			requireInvalidField(t, err, "result")
			require.ErrorIs(t, err, mongostore.ErrTooLarge)
		})
	})
}

func TestResolveStepEndsAWaitForASlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		s := rewindSagaOn(f)
		s.opts = concurrencyOf(1)
		s.deploy(s.request("a", inLimit("")), s.step("b"), awaitParcel)
		enqueue(f, registerProcedure(s.e, "holder", awaitParcel), "holder", "", 0)
		s.drain(s.e)
		start(f, s.w, "r", 0)
		s.drain(s.e)
		s.resolve("step a", nil, nil)
		s.proceed()
		require.Equal(t, []string{"b"}, s.effects.all())
		requireWaitsFor(f, s.e, "r", "signal shipped#1")
	})
}

func TestResolveStepPassesAnActionsResultToItsUndo(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.loseReplies("charge x")
		s.begin(s.charge("x"), rejectOrder)
		s.resolve("step x", "receipt for x", nil)
		requireInvalidField(t, s.tryResolve("undo x", nil, nil), "call")
		s.proceed()
		s.requireActions("x undone")
		require.Equal(t, []string{"charge x", "refund x"}, s.requests.all())
	})
}

func TestResolveStepWithAFailureOverridesTheResultOfAStalledAction(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		calls := []call{s.charge("x"), s.charge("y"), s.step("ship")}
		stalled := s.beginAndFreezeIn("charge y", calls...)
		s.resolve("step y", nil, errOrderRejected)
		stalled.thaw()
		require.Equal(t, []string{"charge x", "charge y"}, s.requests.all(), "the former holder must not begin to undo")
		s.deploy(calls...)
		s.proceed()
		s.requireOutcome("FAILED", "charge x", "charge y", "refund x")
		s.requireActions("x undone", "y failed")
	})
}

func TestResolveStepMarksAnUndoAsDoneByHand(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.decline("refund y")
		s.begin(s.charge("x"), s.charge("y"), rejectOrder)
		requireInvalidField(t, s.tryResolve("undo y", nil, errOrderRejected), "failure")
		s.resolve("undo y", nil, nil)
		s.requireUnchangedBy(func() { s.resolve("undo y", nil, nil) })
		s.proceed()
		s.requireOutcome("FAILED", "charge x", "charge y", "refund x")
		s.requireActions("x undone", "y undone")
	})
}

// repairServices returns "bad" from each step, and fails the charge, until it is fixed. A run's result thus shows the repeated steps.
type repairServices struct {
	isFixed atomic.Bool
	mu      sync.Mutex
	calls   []string // since the fix
}

func (s *repairServices) step(c *flow.Context, name string) string {
	out, _ := flow.Step(c, name, func(ctx context.Context) (string, error) {
		if s.isFixed.Load() {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.calls = append(s.calls, name)
			return "good", flow.Emit(ctx, "good")
		}
		if name == "charge" {
			return "", errors.New("unavailable")
		}
		return "bad", flow.Emit(ctx, "bad")
	}, flow.StepOptions{Backoff: func(int) time.Duration { return time.Hour }})
	return name + "=" + out
}

// repairInvoice is the run "r". It has a child before its step "tax", and a child with a grandchild after it.
type repairInvoice struct {
	*repairServices
	t testing.TB
	e *flow.Engine
	w *flow.Workflow[int, []string]
}

func repairDeployInvoice(tb testing.TB, e *flow.Engine, s *repairServices) repairInvoice {
	leaf := flow.Register(e, "leaf", func(c *flow.Context, _ int) (string, error) { return s.step(c, c.RunID()), nil })
	mail := flow.Register(e, "mail", func(c *flow.Context, _ int) (string, error) { return flow.RunChild(c, leaf, "print", 0) })
	return repairInvoice{s, tb, e, flow.Register(e, "invoice", func(c *flow.Context, _ int) ([]string, error) {
		usage, usageErr := flow.RunChild(c, leaf, "usage", 0)
		tax := s.step(c, "tax")
		printed, err := flow.RunChild(c, mail, "mail", 0)
		return []string{usage, tax, printed, s.step(c, "charge")}, errors.Join(usageErr, err)
	})}
}

func (r repairInvoice) drain() {
	_, err := r.e.Drain(r.t.Context())
	require.NoError(r.t, err)
}

// stage leaves the run paused in the backoff of its charge, and fixes the services.
func (r repairInvoice) stage() {
	_, err := r.w.Start(r.t.Context(), "r", 0)
	require.NoError(r.t, err)
	r.drain()
	_, err = r.e.Store().Pause(r.t.Context(), "r")
	require.NoError(r.t, err)
	r.isFixed.Store(true)
}

func (r repairInvoice) describe() *flow.Description {
	d, err := r.e.Describe(r.t.Context(), "r")
	require.NoError(r.t, err)
	return d
}

// finish ends the pause, and requires that the run has the result without any further time passing.
func (r repairInvoice) finish(want ...string) {
	wasPaused, err := r.e.Store().Resume(r.t.Context(), "r")
	require.NoError(r.t, err)
	require.True(r.t, wasPaused)
	r.drain()
	d := r.describe()
	require.Equal(r.t, "DONE", d.Summary.Status, "outcome %q, pending %+v", d.Summary.Outcome, d.Pending)
	got, err := r.w.Handle("r").Result(r.t.Context())
	require.NoError(r.t, err)
	require.Equal(r.t, want, got)
}

func (r repairInvoice) requireItems(want ...string) {
	var got []string
	items := r.describe().Items
	for _, item := range items {
		text := fmt.Sprint("discard ", item.Attempt-items[0].Position+1)
		if !item.Discard {
			require.NoError(r.t, item.Decode(&text))
		}
		got = append(got, item.Step+"="+text)
	}
	require.Equal(r.t, want, got)
}

// repairCrashCase is a repair of a repairInvoice.
type repairCrashCase struct {
	call        func(context.Context, *flow.Engine) error
	checkpoints int // after the repair
	finish      func(r repairInvoice, hasReturned bool)
}

func TestRewindIsAtomicWithACrashAtEachWrite(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	repairCrashAtEachWrite(t, repairCrashCase{
		call:        func(ctx context.Context, e *flow.Engine) error { return e.Rewind(ctx, "r", "step tax") },
		checkpoints: 2,
		finish: func(r repairInvoice, hasReturned bool) {
			for _, id := range []string{"mail", "print"} {
				if _, err := r.e.Describe(r.t.Context(), id); hasReturned {
					require.ErrorIs(r.t, err, mongostore.ErrNotFound, id)
				}
			}
			r.finish("usage=bad", "tax=good", "print=good", "charge=good")
			require.Equal(r.t, []string{"tax", "print", "charge"}, r.calls)
			r.requireItems("tax=bad", "tax=discard 1", "tax=good", "charge=good")
		},
	})
}

func TestResolveStepIsAtomicWithACrashAtEachWrite(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	repairCrashAtEachWrite(t, repairCrashCase{
		call: func(ctx context.Context, e *flow.Engine) error {
			return e.ResolveStep(ctx, "r", "step charge", "paid", nil)
		},
		checkpoints: 6,
		finish: func(r repairInvoice, _ bool) {
			r.finish("usage=bad", "tax=bad", "print=bad", "charge=paid")
			require.Empty(r.t, r.calls)
		},
	})
}

func repairCrashAtEachWrite(t *testing.T, c repairCrashCase) {
	t.Parallel()
	for name, repeats := range map[string]bool{"repeated": true, "not repeated": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			trials := &repairTrials{repairCrashCase: c, repeats: repeats}
			mongostoretest.CrashAfterEachWrite(t, trials.newApp)
			t.Logf("after %d crashes the repair was applied, and after %d it was not", trials.applied, trials.unapplied)
			require.Positive(t, trials.applied)
			require.Equal(t, repeats, trials.unapplied == 0)
		})
	}
}

type repairTrials struct {
	repairCrashCase
	repeats            bool
	services           *repairServices // nil between trials
	applied, unapplied int
}

// newApp stages and finishes the run outside App.Steps, so that no trial is spent on those writes.
func (c *repairTrials) newApp(tb testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
	hasCrashed, hasReturned := c.services != nil, false
	if !hasCrashed {
		c.services = new(repairServices)
		tb.Cleanup(func() { c.services = nil })
	}
	store := storetest.New(tb, client, mongostore.Config{Database: db, Clock: clock})
	r := repairDeployInvoice(tb, storetest.NewEngine(tb, store, flow.Options{Retention: 24 * time.Hour}), c.services)
	if !hasCrashed {
		r.stage()
	}
	repair := func(ctx context.Context) (err error) {
		if !hasCrashed || c.repeats {
			err, hasReturned = c.call(ctx, r.e), true
		}
		return err
	}
	outcome := func(ctx context.Context) (any, error) {
		switch {
		case !hasCrashed && !hasReturned:
			return nil, errors.New("the repair has not begun")
		case !hasCrashed:
			c.finish(r, true)
		case len(r.describe().Checkpoints) == c.checkpoints:
			c.applied++
			c.finish(r, hasReturned)
		default:
			c.unapplied++
			clock.Advance(time.Hour)
			r.finish("usage=bad", "tax=bad", "print=bad", "charge=good")
			r.requireItems("tax=bad", "charge=good")
		}
		for range 2 { // retention must also find the copies and the generations that a crash has left
			clock.Advance(30 * 24 * time.Hour)
			r.drain()
		}
		left, err := client.Database(db).Collection("flow_checkpoints").CountDocuments(ctx, bson.D{})
		require.Zero(tb, left)
		return left, err
	}
	return mongostoretest.App{Steps: []func(context.Context) error{repair}, Outcome: outcome}
}

func repairStageInvoice(t *testing.T, e *flow.Engine) repairInvoice {
	r := repairDeployInvoice(t, e, new(repairServices))
	r.stage()
	return r
}

// repairReplaceTax repeats each call, as an operator would after a lost reply.
func repairReplaceTax(f *fixture, e *flow.Engine, tax any) {
	f.t.Helper()
	for range 2 {
		require.NoError(f.t, e.Rewind(f.ctx(), "r", "step tax"))
	}
	for range 2 {
		require.NoError(f.t, e.ResolveStep(f.ctx(), "r", "step tax", tax, nil))
	}
}

func repairWithRole(t *testing.T, f *fixture) {
	require.NoError(t, f.server.Client(t).Database(f.db).CreateCollection(f.ctx(), "flow_forbidden_executions"))
	r := repairStageInvoice(t, f.engine(flow.Options{}))
	repairReplaceTax(f, r.e, "19")
	r.finish("usage=bad", "tax=19", "print=good", "charge=good")
}

func TestCodecCoversRepairs(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		r := repairStageInvoice(t, engineWithCodec(f, newSealingCodec(t, 1)))

		repairReplaceTax(f, r.e, "secret")

		require.ErrorIs(t, r.e.ResolveStep(f.ctx(), "r", "step tax", "other", nil), mongostore.ErrConflict)
		r.finish("usage=bad", "tax=secret", "print=good", "charge=good")
		require.NotRegexp(t, "secret|usage=bad", rawDatabaseContents(f))
	})
}

func TestEncryptedRunIsRepairedWithPlainJSONAndNoKey(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		r := repairStageInvoice(t, engineWithCodec(f, newSealingCodec(t, 1)))

		repairReplaceTax(f, f.engine(flow.Options{}), json.RawMessage(`"typed"`))

		r.finish("usage=bad", "tax=typed", "print=good", "charge=good")
		require.Contains(t, rawDatabaseContents(f), `"typed"`)
	})
}

func TestRepairQueryCostIsProportionalToTheRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{})
		if f.server.IsSharded() {
			require.NoError(t, e.Shard(t.Context()))
		}
		child := registerShortJob(e)
		start(f, registerProcedure(e, "other parent", func(c *flow.Context) error {
			return flow.ForEach(c, make([]int, explainedRuns), explainedRuns, func(c *flow.Context, i, _ int) error {
				_, err := flow.RunChild(c, child, fmt.Sprint(i), 0)
				return err
			})
		}), "other", 0)
		repairStageInvoice(t, e)
		for _, offset := range []time.Duration{-time.Hour, 2 * time.Hour} {
			insertOrphanedCheckpoints(f, "r", f.clock.Now().Add(offset), 200)
		}
		restore := repairSaveDocuments(f)
		rec.Reset()

		repairReplaceTax(f, e, "19")

		restore() // so that the explained commands have work to do
		var explained []string
		for _, command := range rec.Commands() {
			target := commandTarget(command.Body)
			_, collection, _ := strings.Cut(target, " ")
			if documents := map[string]int{"flow_executions": 2, "flow_checkpoints": 5}[collection]; documents > 0 && command.Name != "insert" {
				for _, statement := range repairSplitDeletes(t, command.Body) {
					checkpointQueries{f, e, rec}.requireCost(statement, 1, documents)
				}
				explained = append(explained, target)
			}
		}
		for _, name := range []string{"find", "delete"} {
			require.Subset(t, explained, []string{name + " flow_executions", name + " flow_checkpoints", "update flow_executions"})
		}
	})
}

// repairSplitDeletes returns one command for each statement of a delete, because the server explains no batch.
func repairSplitDeletes(t *testing.T, command bson.Raw) (commands []bson.Raw) {
	deletes, ok := command.Lookup("deletes").ArrayOK()
	if !ok {
		return []bson.Raw{command}
	}
	statements, err := deletes.Values()
	require.NoError(t, err)
	for _, statement := range statements {
		single := bson.D{{Key: "delete", Value: command.Lookup("delete")}, {Key: "deletes", Value: bson.A{statement}}}
		commands = append(commands, rawbson.MustMarshal(single))
	}
	return commands
}

func repairSaveDocuments(f *fixture) (restore func()) {
	db, saved := f.client.Database(f.db), map[string]*[]bson.Raw{"flow_executions": {}, "flow_checkpoints": {}}
	for name, docs := range saved {
		cursor, err := db.Collection(name).Find(f.ctx(), bson.D{})
		require.NoError(f.t, err)
		require.NoError(f.t, cursor.All(f.ctx(), docs))
	}
	return func() {
		for name, docs := range saved {
			_, err := db.Collection(name).DeleteMany(f.ctx(), bson.D{})
			require.NoError(f.t, err)
			_, err = db.Collection(name).InsertMany(f.ctx(), *docs)
			require.NoError(f.t, err)
		}
	}
}
