package flow

import (
	"time"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A step's checkpoint must be durable before the run's next effect, and no sooner. So the root branch briefly holds the small result of a
// first attempt in the pipeline. The next action's insert includes it, the commit that makes the run DONE carries that of a plain step, and
// anything else stores it first. A replay therefore finds all checkpoints in the collection.

const (
	maxHeldBytes = 2 << 10
	maxHoldTime  = 5 * time.Millisecond
	// maxCarryTime is when a carried checkpoint is inserted too. The commit may be waiting for a transaction that has locked the run.
	maxCarryTime = 100 * time.Millisecond
)

// mayHold reports whether the branch may continue before the step's checkpoint is stored.
//
// An insert decides between two processes that have both attempted a step, and a commit does not. So only the step's very first attempt
// qualifies: the run began clean, and has no trace of the step. A slot and a stream's items are settled by the checkpoint, so it must
// precede them, and a schedule has effects between its calls.
func (c *Context) mayHold(s *step, cp *checkpoint) bool {
	a := c.activation
	_, wasReached := a.initial.Calls[cp.Name]
	isFirstAttempt := a.clean.beganClean && !wasReached && cp.Attempts == 1
	isSmallResult := cp.Kind == runlog.KindResult && cp.Data.Size() <= maxHeldBytes
	return isFirstAttempt && isSmallResult && len(c.path) == 0 && s.role != runformat.UndoRole &&
		s.Ticket == (Ticket{}) && cp.StreamAttempt == 0 && !a.initial.holdsSchedule()
}

func (c *Context) hold(cp *checkpoint) {
	a := c.activation
	c.stopIf(a.pipeline.enqueue(cp, max(a.pipelineDelay, maxHoldTime)))
	c.held = cp
	a.recordNewCheckpoint(cp)
	c.cancelGuard.gotNewCheckpoint()
}

// storeHeldCheckpoint waits until the checkpoint that the branch holds, if any, is durable.
func (c *Context) storeHeldCheckpoint() {
	if c.held != nil {
		c.held = nil
		c.stopIf(c.activation.pipeline.flush())
	}
}

// sharesInsertWithHeld reports whether the step's next write is the record of an action, which can follow the held checkpoint.
func (c *Context) sharesInsertWithHeld(s *step) bool {
	return c.held != nil && s.needsRecord() && s.Ticket == (Ticket{})
}

// storeAfterHeld stores cp and the held checkpoint with one insert.
func (c *Context) storeAfterHeld(cp *checkpoint) {
	c.held = nil
	c.stopIf(c.activation.pipeline.enqueue(cp, maxHoldTime))
	c.flushPipeline()
	c.activation.recordNewCheckpoint(cp)
}

// closePipeline stores the queued checkpoints after the function has ended with o. It leaves out a held one that the final commit may
// carry, and returns it. That requires that no effect precedes the commit, such as cancelling children or settling a stream.
//
// The result of an action, or of a step with its own IgnoreCancel, is never carried. During a deploy, a process that reads only the
// collection would conclude that the charge has not happened.
func (a *activation) closePipeline(o outcome) (carried *checkpoint, _ error) {
	a.pipeline.close()
	hasSucceeded := o.returned && o.status == runformat.Done && !a.hasFailed()
	holdsPlainStep := o.held != nil && o.held.Role == runformat.PlainRole
	commitsNext := len(a.view.latest().ChildQueues) == 0 && !a.stream.LogExists()
	if hasSucceeded && holdsPlainStep && commitsNext && a.pipeline.postpone(o.held, max(a.pipelineDelay, maxCarryTime)) {
		return o.held, nil
	}
	return nil, a.pipeline.flush()
}

// carryOrFlush puts carried into r. If the commit will not make the run DONE after all, it inserts that checkpoint instead.
func (a *activation) carryOrFlush(r *run, carried *checkpoint, bug *bugError) error {
	if carried == nil || bug != nil || len(a.signalsOfNextRun(r, runformat.Done)) > 0 {
		return a.pipeline.flush()
	}
	r.LastCheckpoint = carried.Marshal(a.generationID())
	return nil
}
