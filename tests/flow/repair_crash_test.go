package flow_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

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
	for _, item := range r.describe().Items {
		text := fmt.Sprint("discard ", item.Attempt)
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
