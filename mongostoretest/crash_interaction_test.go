package mongostoretest_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// journal is a fake service that records one effect per idempotency key. It survives a crash.
type journal struct {
	mu    sync.Mutex
	byKey map[string]string
}

func (j *journal) record(c *flow.Context, effect string, opts ...flow.StepOptions) error {
	run := c.RunID()
	return flow.Do(c, effect, func(ctx context.Context) error {
		j.mu.Lock()
		defer j.mu.Unlock()
		j.byKey[flow.IdempotencyKey(ctx)] = run + " " + effect
		return nil
	}, opts...)
}

func (j *journal) sorted() []string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.Sorted(maps.Values(j.byKey))
}

func (j *journal) reset() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.byKey = map[string]string{}
}

// scene is one process of a scenario.
type scene struct {
	*journal
	engine *flow.Engine
	clock  *mongostoretest.Clock
}

type job = flow.Workflow[int, int]

func (s scene) register(name string, fn func(*flow.Context, int) error) *job {
	return flow.Register(s.engine, name, func(c *flow.Context, in int) (int, error) { return 0, fn(c, in) })
}

// undoIfCancelled compensates, and returns err.
func (s scene) undoIfCancelled(c *flow.Context, err error) error {
	if errors.Is(err, flow.ErrCancelled) {
		return cmp.Or(s.record(c, "undo", flow.StepOptions{IgnoreCancel: true}), err)
	}
	return err
}

func (s scene) waitForever(c *flow.Context, _ int) error {
	_, err := flow.WaitForSignal[int](c, "never", 0)
	return s.undoIfCancelled(c, err)
}

func startStep(w *job, in int, opts flow.StartOptions) func(context.Context) error {
	return func(ctx context.Context) error { _, err := w.Start(ctx, "r", in, opts); return err }
}

// unlessFinished makes Cancel and Terminate idempotent.
func unlessFinished(err error) error {
	if errors.Is(err, flow.ErrFinished) {
		return nil
	}
	return err
}

func (s scene) cancel(ctx context.Context) error { return unlessFinished(s.engine.Cancel(ctx, "r")) }

func (s scene) terminate(ctx context.Context) error {
	return unlessFinished(s.engine.Terminate(ctx, "r", ""))
}

// outcome returns the ends of all runs, and then the effects.
func (s scene) outcome(ctx context.Context) (string, error) {
	var ends []string
	for run, err := range s.engine.Store().All(ctx, mongostore.ListOptions{}) {
		if err != nil {
			return "", err
		}
		if strings.HasPrefix(run.Outcome, "timed out") {
			run.Status += " timed out"
		}
		ends = append(ends, run.ID+" "+run.Status)
	}
	slices.Sort(ends)
	return strings.Join(ends, ", ") + "; " + strings.Join(s.sorted(), ", "), nil
}

func TestCrashKeepsOutcomeOfInteractions(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "runs each workflow up to about 60 times")
	for name, tt := range map[string]struct {
		define func(scene) steps
		want   string
	}{
		"At":              {delayedRun, "r DONE; r after 2h"},
		"CancelledDelay":  {cancelledDelay, "r CANCELLED; "},
		"Timeout":         {timedOutRun, "r CANCELLED timed out; r book, r undo"},
		"Interruptible":   {interruptedStep, "r CANCELLED; r undo"},
		"CancelParent":    {stoppedParent(scene.cancel), "kid CANCELLED, r CANCELLED; kid undo, r undo"},
		"TerminateParent": {stoppedParent(scene.terminate), "kid CANCELLED, r FAILED; kid undo"},
		"Select":          {signalBeatsChild, "kid CANCELLED, r DONE; kid undo, r source 1 sent 7"},
		"Map":             {mapWithFailingItem, "r FAILED; r item 0"},
		"Rerun":           {rerunAfterFirstRun, "r DONE; r input 1, r input 2"},
		"SignalWithStart": {debouncedSignals, "r DONE; r batch [1 2]"},
		"Version":         {versionedRun, "r DONE; r version 2"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			crashScene(t, tt.define, tt.want)
		})
	}
}

func crashScene(t *testing.T, define func(scene) steps, want string) {
	effects := &journal{byKey: map[string]string{}}
	mongostoretest.CrashAfterEachWrite(t, func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		t.Cleanup(effects.reset)
		store, err := mongostore.New(client, mongostore.Config{Database: db, Clock: clock})
		require.NoError(t, err)
		engine, err := flow.New(store, flow.Options{})
		require.NoError(t, err)
		s := scene{effects, engine, clock}
		outcome := func(ctx context.Context) (any, error) {
			got, err := s.outcome(ctx)
			if err == nil && got != want { // so that the trial without a crash is checked too
				err = fmt.Errorf("got %q, want %q", got, want)
			}
			mongostoretest.RequireNothingPending(t, engine)
			return got, err
		}
		return mongostoretest.App{Relays: []mongostoretest.Relay{engine}, Steps: define(s), Outcome: outcome}
	})
}

func delayedRun(s scene) steps {
	began := new(mongostoretest.Clock).Now()
	w := s.register("job", func(c *flow.Context, _ int) error {
		return s.record(c, fmt.Sprintf("after %dh", s.clock.Now().Sub(began)/time.Hour))
	})
	return steps{startStep(w, 0, flow.StartOptions{At: began.Add(2 * time.Hour)})}
}

func cancelledDelay(s scene) steps {
	w := s.register("job", func(c *flow.Context, _ int) error { return s.record(c, "remind") })
	return steps{startStep(w, 0, flow.StartOptions{At: s.clock.Now().Add(time.Hour)}), s.cancel}
}

func timedOutRun(s scene) steps {
	w := s.register("job", func(c *flow.Context, _ int) error { return cmp.Or(s.record(c, "book"), s.waitForever(c, 0)) })
	return steps{startStep(w, 0, flow.StartOptions{Timeout: time.Hour})}
}

// interruptedStep cancels from within the step, because App.Steps never overlap with the relays.
func interruptedStep(s scene) steps {
	ask := func(ctx context.Context) error {
		if err := s.cancel(context.WithoutCancel(ctx)); err != nil {
			return err
		}
		<-ctx.Done()
		return ctx.Err()
	}
	w := s.register("job", func(c *flow.Context, _ int) error {
		return s.undoIfCancelled(c, flow.Do(c, "ask", ask, flow.StepOptions{Interruptible: true, MaxAttempts: 1}))
	})
	return steps{startStep(w, 0, flow.StartOptions{})}
}

func stoppedParent(stop func(scene, context.Context) error) func(scene) steps {
	return func(s scene) steps {
		kid := s.register("kid", s.waitForever)
		w := s.register("job", func(c *flow.Context, _ int) error {
			child, err := flow.StartChild(c, kid, "kid", 0)
			if err == nil {
				_, err = child.Wait(c)
			}
			return s.undoIfCancelled(c, err)
		})
		return steps{startStep(w, 0, flow.StartOptions{}), func(ctx context.Context) error { return stop(s, ctx) }}
	}
}

func signalBeatsChild(s scene) steps {
	kid := s.register("kid", s.waitForever)
	w := s.register("job", func(c *flow.Context, _ int) error {
		child, err := flow.StartChild(c, kid, "kid", 0)
		if err != nil {
			return err
		}
		winner, err := flow.Select(c, "race", time.Hour, child, flow.OnSignal[int]("go"), flow.OnSignal[int]("stop"))
		if err != nil {
			return err
		}
		sent, err := flow.WaitForSignal[int](c, "go", time.Nanosecond)
		return cmp.Or(err, s.record(c, fmt.Sprintf("source %d sent %d", winner, sent)))
	})
	return steps{startStep(w, 0, flow.StartOptions{}), func(ctx context.Context) error { return s.engine.Signal(ctx, "r", "go", 7, "key") }}
}

// mapWithFailingItem lets item 1 fail while item 0 sleeps. Item 0 must finish, and item 2 must not begin.
func mapWithFailingItem(s scene) steps {
	w := s.register("job", func(c *flow.Context, _ int) error {
		_, err := flow.Map(c, "items", []int{0, 1, 2}, 2, func(c *flow.Context, i, _ int) (int, error) {
			switch i {
			case 0:
				if err := flow.Sleep(c, "slow", time.Hour); err != nil {
					return 0, err
				}
			case 1:
				return 0, flow.Do(c, "fail", func(context.Context) error { return mongostore.Permanent(errors.New("declined")) })
			}
			return i, s.record(c, "item "+strconv.Itoa(i))
		})
		return err
	})
	return steps{startStep(w, 0, flow.StartOptions{})}
}

func rerunAfterFirstRun(s scene) steps {
	w := s.register("job", func(c *flow.Context, in int) error { return s.record(c, "input "+strconv.Itoa(in)) })
	rerunOnce := func(ctx context.Context) error { // a repeated Rerun would start a third run
		run, err := s.engine.Describe(ctx, "r")
		if err != nil || run.Summary.Labels()["round"] == "2" {
			return err
		}
		return startStep(w, 2, flow.StartOptions{Rerun: true, Labels: map[string]string{"round": "2"}})(ctx)
	}
	return steps{startStep(w, 1, flow.StartOptions{}), rerunOnce}
}

func debouncedSignals(s scene) steps {
	w := s.register("job", func(c *flow.Context, _ int) error {
		for batch := []int{}; ; {
			n, err := flow.WaitForSignal[int](c, "changed", time.Hour)
			if errors.Is(err, flow.ErrTimeout) {
				return s.record(c, fmt.Sprint("batch ", batch))
			} else if err != nil {
				return err
			}
			batch = append(batch, n)
		}
	})
	send := func(n int) func(context.Context) error {
		return func(ctx context.Context) error {
			_, err := w.SignalWithStart(ctx, "r", 0, "changed", n, strconv.Itoa(n))
			return err
		}
	}
	return steps{send(1), send(2)}
}

func versionedRun(s scene) steps {
	w := s.register("job", func(c *flow.Context, _ int) error {
		version := flow.Version(c, 2)
		return cmp.Or(flow.Sleep(c, "pause", time.Hour), s.record(c, "version "+strconv.Itoa(version)))
	})
	return steps{startStep(w, 0, flow.StartOptions{})}
}
