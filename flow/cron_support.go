package flow

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"slices"
	"strconv"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// cronSupport serves package cron, which lists its methods in the interface engineSupport.
type cronSupport struct{ engine *Engine }

// Logger returns Config.Logger. It is not rate-limited, so that no skipped run goes unreported.
func (s cronSupport) Logger() *slog.Logger { return s.engine.cfg.Logger }

// HasWorkflow reports whether w is a *Workflow of this engine.
func (s cronSupport) HasWorkflow(w any) bool {
	registered, ok := w.(interface{ isOf(*Engine) bool })
	return ok && registered.isOf(s.engine)
}

func (w *Workflow[In, Out]) isOf(e *Engine) bool { return w != nil && w.engine == e }

// Step is a step to which Options.Step, Options.Interceptor and Config.Codec do not apply. Those are meant for the user's steps: a default
// MaxAttempts would lose a scheduled run, and a default Ticket would use up the user's quota.
func (cronSupport) Step(c *Context, name string, fn func(context.Context) (bool, error)) (bool, error) {
	c.beginCall()
	defer c.endCall()
	cp, err := c.replayOrExecuteStep(&step{name: name, role: runformat.PlainRole, isInternal: true,
		fn: func(ctx context.Context) (payload, error) {
			ok, err := fn(ctx)
			return payload{JSON: strconv.FormatBool(ok)}, err
		}})
	return cp.Data.JSON == "true", err
}

// AwaitSignal is like SelectUntil, but ends at once if the signal is unread when the call is first reached. SelectUntil ignores a signal
// whose timestamp is after the deadline, so it would never notice an edit from a sender whose clock is far ahead. The only error is
// ErrCancelled.
func (cronSupport) AwaitSignal(c *Context, name, signal string, until time.Time) error {
	c.beginCall()
	defer c.endCall()
	w := c.newTimedWait(runformat.SelectKind.Call(name), 0)
	w.deadline = c.validateDeadline("cron", until)
	if _, err := c.selectSource(name, w, []Source{OnSignal[json.RawMessage](signal)}); !errors.Is(err, ErrTimeout) {
		return err
	}
	return nil
}

// TakeSignals calls take with the unread signals, which include all that were stored before readAt. take returns how many it has applied.
// The workflow function must return ContinueAsNew next, whose commit stores the new input and removes the applied signals. A crash
// therefore cannot lose a signal or apply it twice, although no checkpoint is stored. Returns ErrCancelled if the run is cancelled.
func (cronSupport) TakeSignals(c *Context, take func(unread []signal, readAt time.Time) (taken int)) error {
	a := c.activation
	if a.dryRuns.isActive() {
		return nil
	}
	r, readAt := a.view.latestWithTime()
	if r.Cancel {
		return ErrCancelled
	}
	unread, now := slices.Clone(r.Signals), a.now()
	for i := range unread { // cap each time at now, or a sender whose clock is a year ahead would stop the schedule for a year
		unread[i].At = wait.EarlierDeadline(unread[i].At, now)
	}
	if taken := take(unread, readAt); taken > 0 {
		a.locked(func() { a.signals.lastTaken = unread[taken-1].Number })
	}
	return nil
}

// BlockIf blocks the run if err is not nil.
func (cronSupport) BlockIf(c *Context, err error) { c.blockIfInvalid("cron", err) }
