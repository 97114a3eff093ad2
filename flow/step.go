package flow

import (
	"cmp"
	"context"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// StepOptions configures the attempts of a step. A zero field takes its value from Options.Step.
type StepOptions struct {
	// MaxAttempts is the number of attempts after which the step fails with a *StepError. By default, or if it is
	// negative, there is no limit. An attempt that ends in a crash or a lost lease does not count, so the step can be called
	// more often. An attempt that panics never exhausts the limit.
	MaxAttempts int
	// Timeout limits the ctx of one attempt, in real time. By default, or if it is negative, there is no limit. The
	// engine always waits for the step to return. It keeps a result that arrives late, except that of a Transaction.
	Timeout time.Duration
	// Backoff returns the delay after a failed attempt, given its number from 1. The default is a random delay (full
	// jitter) whose limit starts at 200 ms and doubles up to 1 minute.
	Backoff func(attempt int) time.Duration
	// IgnoreCancel keeps the step from returning ErrCancelled; a later call returns it instead. Engine.Cancel can then neither skip
	// the step nor end its retries. Set it on a step that undoes an effect, and on one whose failed attempt may have had an effect.
	// A deploy can hide such a step from the function, so prefer RegisterAction. See Description.UnreachedPayments.
	//
	// If a run is cancelled after a deploy has added or removed calls, the function must still reach its stored results in order to undo them.
	// The run may therefore execute further steps. An added sleep then ends at once, and an added wait for a signal or for a cancelled child
	// blocks the run. The run can also be blocked if one of the further steps is new and has this option.
	//
	// Set the option on every step that your own code undoes. If the function also uses actions, the engine delays a cancellation only to
	// reach the stored results of steps that have this option.
	IgnoreCancel bool
	// Interruptible ends the attempt's ctx, with the cause ErrCancelled, when the run is cancelled, times out or is terminated.
	// That takes up to about a second, or no time if this engine made the request. The engine still waits for the step and keeps its
	// result. After any error, the step returns ErrCancelled, so set the option only if an unfinished attempt needs no undoing.
	// IgnoreCancel turns it off. Once a branch has received ErrCancelled, only Terminate interrupts its steps.
	//
	// If a cancelled run repeats the step because a crashed process may have begun it, the attempt gets a ctx that has already ended.
	Interruptible bool
	// MayRepeatAfterCrash lets the step return its result before the checkpoint is stored, so that consecutive steps share one
	// write. After a crash, a lost lease or a database outage, this step and the later steps with this option may then execute
	// again, possibly with other results, although those later steps have already seen the first results. Set it only on steps
	// for which that is harmless, such as reads, computations, and idempotent writes whose arguments cannot change. Do not set
	// it on a step that needs undoing: if a repeated step fails or leads to other calls, the run may not learn that it has executed.
	//
	// Only steps with this option act on a result that is not stored. The run waits until its checkpoints are stored before any branch begins
	// a step without the option, a Transaction, a child or a wait, and before the run stores labels, suspends or finishes. A step's final
	// error and a result over 64 KiB are stored before the step returns, and so is the result of every tenth step with this option in a
	// branch. A step also waits if 100 checkpoints or 1 MiB are not yet stored.
	//
	// In Options.Step, the option applies to every Step and Do, and a step cannot turn it off. Transaction ignores it, and so
	// does a step with a Ticket.
	//
	// The option saves nothing on a single step, and little on slow steps. It also delays a cancellation that follows a crash, or a shutdown
	// that interrupted a step. The steps form groups of ten. The engine cannot know which steps of the current group have executed, so it
	// finishes that group. For example, if the process crashes in the seventh of 15 such steps and the run is then cancelled, the eleventh
	// step is the one that returns ErrCancelled.
	MayRepeatAfterCrash bool
	// Ticket makes each attempt wait for a slot of a limit, and hold it until the attempt has ended. The wait does not count against Timeout.
	// Engine.Cancel ends the wait, unless a crashed process may have begun the step. The run is blocked if the ticket is invalid, or names a
	// limit that the run or an ancestor has in its StartOptions.Ticket. Each admission rewrites all tickets of the run, so let at most a few
	// hundred branches wait at the same time, for example by using the limit of Map. Thousands of waiting branches also delay the later
	// tickets of their key.
	Ticket Ticket
}

func (o StepOptions) withDefaults(defaults StepOptions) StepOptions {
	if o.Backoff == nil {
		o.Backoff = defaults.Backoff
	}
	o.MaxAttempts, o.Timeout = cmp.Or(o.MaxAttempts, defaults.MaxAttempts), cmp.Or(o.Timeout, defaults.Timeout)
	o.Ticket, o.Interruptible = cmp.Or(o.Ticket, defaults.Ticket), o.Interruptible || defaults.Interruptible
	o.IgnoreCancel, o.MayRepeatAfterCrash = o.IgnoreCancel || defaults.IgnoreCancel, o.MayRepeatAfterCrash || defaults.MayRepeatAfterCrash
	return o
}

// StepInfo describes an attempt to Options.Interceptor.
type StepInfo struct {
	RunID, Workflow, Step string
	// Attempt is the number of the attempt, from 1.
	Attempt int
	// Carried is what Config.Carry returned when Start was called for the run or for its oldest ancestor. It may be nil.
	Carried map[string]string
	// Action is the registered name, if the attempt belongs to an action.
	Action string
	// Undo means that the attempt undoes the action. Step is then "undo <step>".
	Undo bool
	// Kept is set only if the call reports a Keep instead of an attempt, and holds the names of the kept steps. Step is then
	// "keep <last step>", next does nothing, and an error is ignored. A crash or the end of an activation can skip the report.
	Kept []string
}

// Step calls fn until it succeeds, stores its result, and returns the result as decoded from the checkpoint. A
// replay returns the checkpoint without calling fn. fn runs at least once, and again after a crash, so pass
// IdempotencyKey to whatever it changes. Its ctx ends if the lease is lost or a shutdown takes too long; see also
// StepOptions.Interruptible.
//
// name must be unique in the run; in a loop, include the item. opts takes at most one value.
//
// A failed attempt is retried after a backoff, or after the delay of mongostore.RetryAfter. The step fails with a
// *StepError after StepOptions.MaxAttempts, after an error wrapped by mongostore.Permanent, or if its result cannot
// be encoded in 15 MiB and decoded again. The only other error is ErrCancelled.
func Step[T any](c *Context, name string, fn func(context.Context) (T, error), opts ...StepOptions) (T, error) {
	return stepWithResult(c, &step{name: name}, fn, opts)
}

// Do is a Step without a result.
func Do(c *Context, name string, fn func(context.Context) error, opts ...StepOptions) error {
	c.beginCall()
	defer c.endCall()
	s := &step{name: name}
	if fn != nil {
		s.fn = func(ctx context.Context) (payload, error) { return payload{}, fn(ctx) }
	}
	_, err := c.callStep(s, opts)
	return err
}

// Transaction is a Step whose writes are applied exactly once, because they commit in one transaction with its
// checkpoint. fn must pass its ctx to each call, use the store's client, and return every server error. It may run
// again after a write conflict. In other respects the transaction behaves like outbox.Store.Transaction. Keep slow work out
// of fn: the server aborts a transaction after 60 s by default, which blocks the run. A standalone server has no transactions,
// and also blocks the run.
//
// After 2 s of write conflicts or load shedding, in real time, the engine postpones the step by 5 s. It does so earlier if Timeout is near.
// The run frees its worker unless another branch is working, and Describe shows the error in Pending. The first 20 postponements of a
// step do not count as attempts, although Options.Interceptor sees them. Each later one is a failed attempt with a backoff of at least 5 s.
//
// The branches of one run have at most about maxPoolSize transactions in flight, so that the run can still renew its lease.
func Transaction[T any](c *Context, name string, fn func(context.Context) (T, error), opts ...StepOptions) (T, error) {
	return stepWithResult(c, &step{name: name, isTransaction: true}, fn, opts)
}

func stepWithResult[T any](c *Context, s *step, fn func(context.Context) (T, error), opts []StepOptions) (T, error) {
	c.beginCall()
	defer c.endCall()
	if fn != nil {
		s.fn = func(ctx context.Context) (payload, error) {
			v, err := fn(ctx)
			if err != nil {
				return payload{}, err
			}
			result, err := encodeAs[T](c.activation.Engine, c.RunID(), "result", v, maxStepResultBytes)
			s.hasUnusableResult = err != nil
			return result, err
		}
	}
	cp, err := c.callStep(s, opts)
	return decodeCallResult[T](c, cp, err)
}

// step is a call of Step, Do, Transaction or Action.Do, or the undo of an action.
type step struct {
	StepOptions
	name, checkpointName string
	fn                   func(context.Context) (payload, error)
	isTransaction        bool
	isInternal           bool // Options.Interceptor does not see the step
	state                callState
	hasUnusableResult    bool // fn succeeded, but its result cannot be stored

	role        runformat.StepRole
	action      string                  // the registered name, for an action or its undo
	encodeInput func() (payload, error) // nil unless the step is an action that has no record yet
}

func (c *Context) callStep(s *step, opts []StepOptions) (*checkpoint, error) {
	a := c.activation
	own, err := atMostOne(opts)
	if s.fn == nil {
		err = invalid("fn", "must not be nil")
	}
	c.blockIfInvalid("step", cmp.Or(validateName("name", s.name), err))
	s.StepOptions = own.withDefaults(a.opts.Step)
	if s.MayRepeatAfterCrash = s.MayRepeatAfterCrash && !s.isTransaction && s.Ticket == (Ticket{}); s.MayRepeatAfterCrash {
		c.pipelinedStepCount++
	}
	if s.role = runformat.PlainRole; own.IgnoreCancel {
		s.role = runformat.PaymentRole
	}
	return c.replayOrExecuteStep(s)
}

func (c *Context) replayOrExecuteStep(s *step) (*checkpoint, error) {
	a := c.activation
	c.blockIfRoleChanged(s)
	c.ignoresCancel = s.IgnoreCancel
	a.dryRuns.noteStep(s)
	var cp *checkpoint
	if s.checkpointName, cp = c.replayLatestResume(runformat.StepCall, s.name, a.initial.Resumes[s.name]); cp == nil {
		a.dryRuns.blockGuessedPayment(c, s)
		cp = c.retryUntilStored(s)
	}
	return cp, c.noteResumableFailure(c.deliverCheckpointError(cp, s.name), stepOrChildRef{Step: s.name})
}
