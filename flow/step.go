package flow

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"time"
)

// StepOptions configures the attempts of a step. A zero field takes its value from Options.Step.
type StepOptions struct {
	// MaxAttempts is the number of attempts after which the step fails with a *StepError. By default, or if it is
	// negative, there is no limit. A crash may add attempts, and a panic is never the last one.
	MaxAttempts int
	// Timeout limits the ctx of one attempt, in real time. By default, or if it is negative, there is no limit. The
	// engine always waits for the step to return, and keeps a result that arrives late.
	Timeout time.Duration
	// Backoff returns the delay after a failed attempt, given its number from 1. The default is a random delay (full
	// jitter) whose limit starts at 200 ms and doubles up to 1 minute.
	Backoff func(attempt int) time.Duration
}

// StepInfo describes an attempt to Options.Interceptor.
type StepInfo struct {
	RunID, Workflow, Step string
	// Attempt is the number of the attempt, from 1.
	Attempt int
	// Carried is the result of Config.Carry for the Start of the run or of its oldest ancestor, or nil.
	Carried map[string]string
}

// Step calls fn until it succeeds, stores its result, and returns the result as decoded from the checkpoint. A
// replay returns the checkpoint without calling fn. fn runs at least once, and again after a crash, so pass
// IdempotencyKey to whatever it changes. Its ctx ends if the lease is lost or a shutdown takes too long.
//
// name must be unique in the run; in a loop, include the item. opts takes at most one value.
//
// A failed attempt is retried after a backoff, or after the delay of mongostore.RetryAfter. The step fails with a
// *StepError after StepOptions.MaxAttempts, after an error wrapped by mongostore.Permanent, or if its result cannot
// be encoded in 15 MiB. The only other error is ErrCancelled.
func Step[T any](c *Context, name string, fn func(context.Context) (T, error), opts ...StepOptions) (T, error) {
	return stepWithResult(c, &step{name: name}, fn, opts)
}

// Do is a Step without a result.
func Do(c *Context, name string, fn func(context.Context) error, opts ...StepOptions) error {
	c.beginCall()
	defer c.release()
	s := &step{name: name}
	if fn != nil {
		s.fn = func(ctx context.Context) (payload, error) { return payload{}, fn(ctx) }
	}
	_, err := c.callStep(s, opts)
	return err
}

// Transaction is a Step whose writes are applied exactly once, because they commit in one transaction with its
// checkpoint. fn must pass its ctx to each call, use the store's client, and return every server error. It may run
// again after a write conflict, which does not count as an attempt. Otherwise the transaction is that of
// outbox.Store.Transaction. On a standalone server, which has no transactions, the call blocks the run.
func Transaction[T any](c *Context, name string, fn func(context.Context) (T, error), opts ...StepOptions) (T, error) {
	return stepWithResult(c, &step{name: name, isTransaction: true}, fn, opts)
}

func stepWithResult[T any](c *Context, s *step, fn func(context.Context) (T, error), opts []StepOptions) (T, error) {
	c.beginCall()
	defer c.release()
	if fn != nil {
		s.fn = func(ctx context.Context) (payload, error) {
			v, err := fn(ctx)
			if err != nil {
				return payload{}, err
			}
			result, err := c.activation.encode(c.RunID(), "result", v, maxStepResultBytes)
			s.hasUnusableResult = err != nil
			return result, err
		}
	}
	cp, err := c.callStep(s, opts)
	return valueOf[T](c, cp, err)
}

// IdempotencyKey returns 32 hexadecimal digits that identify the step to which ctx belongs, or "" outside a step. The
// key is the same for all attempts, also after Resume. It differs between steps and runs, after ContinueAsNew, and
// when the ID of a deleted run is used again.
func IdempotencyKey(ctx context.Context) string {
	id, ok := ctx.Value(stepKey{}).(stepID)
	if !ok {
		return ""
	}
	sum := sha256.Sum256(fmt.Appendf(nil, "%s\x00%s\x00%s", id.generation.Hex(), id.run, id.name))
	return hex.EncodeToString(sum[:16])
}

type stepKey struct{}

type stepID struct {
	generationID
	name string
}

// step is a call of Step, Do or Transaction.
type step struct {
	StepOptions
	name, checkpointName string
	fn                   func(context.Context) (payload, error)
	isTransaction        bool
	state                callState
	hasUnusableResult    bool // fn succeeded, but its result cannot be stored
}

func (c *Context) callStep(s *step, opts []StepOptions) (*checkpoint, error) {
	a := c.activation
	own, err := atMostOne(opts)
	if s.fn == nil {
		err = invalid("fn", "must not be nil")
	}
	c.blockIfInvalid("step", cmp.Or(validateName("name", s.name), err))
	s.StepOptions = StepOptions{cmp.Or(own.MaxAttempts, a.opts.Step.MaxAttempts), cmp.Or(own.Timeout, a.opts.Step.Timeout), own.Backoff}
	if s.Backoff == nil {
		s.Backoff = a.opts.Step.Backoff
	}
	s.checkpointName = "step " + s.name
	if n := a.initial.Resumes[s.name]; n > 0 {
		s.checkpointName = fmt.Sprintf("retry %d %s", n, s.name)
	}
	cp := c.replay(s.checkpointName)
	if cp == nil {
		cp = c.retryUntilStored(s)
	}
	err = c.errorOf(cp, s.name)
	if failure, ok := err.(*StepError); ok {
		c.lastFailures = map[*StepError]string{failure: s.name}
	}
	return cp, err
}

// retryUntilStored attempts the step until it has a checkpoint, unless the branch stops first.
func (c *Context) retryUntilStored(s *step) *checkpoint {
	a := c.activation
	s.state, _ = a.callStateOrNew(s.checkpointName)
	for {
		// No process begins an attempt during a backoff.
		isBackingOff := a.now().Before(s.state.Until)
		if c.isCancelPending() && (c.mayCancelStep || isBackingOff) {
			return c.store(a.stamp(&checkpoint{name: s.checkpointName, kind: kindCancelled, attempts: s.state.Attempts}, s.state.Since))
		}
		if isBackingOff {
			c.awaitBackoff(s)
			continue
		}
		c.yieldIfDue()
		if cp := c.attempt(s); cp != nil {
			return cp
		}
	}
}

// isCancelPending stops the branch if the activation has failed or the run has ended. Otherwise it reports whether
// the branch has yet to see a cancellation.
func (c *Context) isCancelPending() bool {
	return c.snapshot(time.Time{}).Cancel && !c.sawCancel
}

func (c *Context) snapshot(notBefore time.Time) *run {
	if c.activation.hasFailed() {
		c.stop()
	}
	r, err := c.activation.snapshot(notBefore)
	c.stopIf(err)
	return r
}

func (c *Context) yieldIfDue() {
	if c.activation.shouldYield(!c.isChildBranch) {
		c.yield()
	}
}

const maxBackoffInMemory = time.Second

// awaitBackoff waits in memory if the backoff is short, or while another branch works. Otherwise it suspends the
// branch. A custom clock need not advance while the engine waits, so it always suspends.
func (c *Context) awaitBackoff(s *step) {
	a := c.activation
	a.setPending(s.checkpointName, s.state)
	if a.root.HasCustomClock() {
		c.stop()
	}
	remaining := s.state.Until.Sub(a.now())
	timer := time.NewTimer(remaining)
	defer timer.Stop()
	if remaining > maxBackoffInMemory {
		a.addWorkingBranches(-1)
		defer a.addWorkingBranches(1)
	}
	select {
	case <-timer.C:
		return
	case <-a.idle:
	case <-a.stopping:
	case <-a.ctx.Done():
	}
	c.stop()
}
