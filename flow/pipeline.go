package flow

import (
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
)

// checkpointPipeline is an activation's queue of checkpoints whose steps have already returned; see StepOptions.MayRepeatAfterCrash, and
// held.go. It has at most one insert in flight, and sends nothing after a failure, so the stored checkpoints are a prefix of the queued
// ones.
type checkpointPipeline struct {
	activation *activation
	insertMu   sync.Mutex // held during an insert

	mu          sync.Mutex
	queued      []*checkpoint // the checkpoints that are not stored yet, oldest first, including those in flight
	queuedBytes int
	storedCount int
	flushTimer  *time.Timer // flushes the queue after a delay; nil if every queued checkpoint is already in flight
	isClosed    bool
	err         error // the error of a failed insert, after which the queue is dropped
}

// If the queue has reached one of these limits, the next step waits until the queue is stored.
const (
	maxQueuedCheckpoints = 100
	maxQueuedBytes       = 1 << 20
)

// stepsPerPipelineFlush makes a branch store its queue after every tenth step with MayRepeatAfterCrash. So if step 10 has no checkpoint, a
// crashed process with the same code cannot have begun step 11, and a cancellation may skip step 11.
//
// Do not change the number, because stored runs depend on it. With another number, an engine could cancel a step that a crashed process had
// executed, and the function would never undo that step.
const stepsPerPipelineFlush = 10

// These are the delays between queueing a first checkpoint and storing the queue. The delay lets fast steps share one insert. An engine
// with a custom clock is assumed to be in a test. Its longer delay makes the writes repeatable, and a simulated crash lose the whole queue.
const (
	defaultPipelineDelay     = time.Millisecond
	customClockPipelineDelay = time.Second
)

// preparePipelineForStep stores the queued checkpoints before a step without MayRepeatAfterCrash. Otherwise that step could act on a queued
// result, such as a price, which a crash then loses. The next process would compute the price again, and might get another.
func (c *Context) preparePipelineForStep(s *step) {
	if c.sharesInsertWithHeld(s) {
		return
	}
	c.held = nil
	if !s.MayRepeatAfterCrash {
		c.flushPipeline()
		c.checkLeaseOncePerMapItem()
		return
	}
	c.cancelGuard.reachedPipelinedStep()
}

// storeOrQueueCheckpoint stores a step's checkpoint and returns it. With MayRepeatAfterCrash, a small result is queued to be stored later.
func (c *Context) storeOrQueueCheckpoint(s *step, cp *checkpoint) *checkpoint {
	a := c.activation
	switch {
	case !s.MayRepeatAfterCrash && c.mayHold(s, cp):
		c.hold(cp)
		return cp
	case !s.MayRepeatAfterCrash: // bypass the queue, so that a failed insert of another branch cannot make this step repeat
		return c.storeBypassingPipeline(cp)
	case cp.Kind != runlog.KindResult, cp.Data.Size() > runlog.MaxBatchedCheckpointBytes:
		// Do not call flushPipeline, which tells the cancelGuard that every process flushes here. A crashed process may have got a small
		// result from this step, queued it, and gone on to execute later steps. A cancellation must not skip those steps.
		c.stopIf(a.pipeline.flush())
		cp = c.storeBypassingPipeline(cp)
	default:
		c.stopIf(a.pipeline.enqueue(cp, a.pipelineDelay))
		a.recordNewCheckpoint(cp)
		c.cancelGuard.gotNewCheckpoint() // safe although cp is only queued, because cancelStep stores the queue before it cancels
	}
	if c.pipelinedStepCount%stepsPerPipelineFlush == 0 {
		c.flushPipeline()
	}
	return cp
}

// enqueue adds cp to the queue, which is stored within the delay. If the queue is full, it first stores the queued checkpoints.
func (p *checkpointPipeline) enqueue(cp *checkpoint, delay time.Duration) error {
	p.mu.Lock()
	for p.err == nil && !p.isClosed && (len(p.queued) >= maxQueuedCheckpoints || p.queuedBytes >= maxQueuedBytes) {
		p.mu.Unlock()
		_ = p.flush() // flush records its error in p.err, which is checked below
		p.mu.Lock()
	}
	defer p.mu.Unlock()
	switch {
	case p.err != nil:
		return p.err
	case p.isClosed:
		return errors.New("flow: a step returned after its activation had ended")
	}
	p.queued = append(p.queued, cp)
	p.queuedBytes += cp.Data.Size()
	if p.flushTimer == nil {
		p.flushTimer = time.AfterFunc(delay, func() { _ = p.flush() }) // flush reports its error to the activation
	}
	return nil
}

// flushPipeline stores the queued checkpoints, and stops the branch if that fails. It also tells the cancelGuard that no process can have
// passed this point with unstored checkpoints. So call it only where every process flushes, regardless of the results of its steps.
// Otherwise a cancellation could skip a later step that a crashed process has executed.
func (c *Context) flushPipeline() {
	c.stopIf(c.activation.pipeline.flush())
	c.cancelGuard.flushedPipeline()
}

// flush returns once the checkpoints that were queued before the call are durable. After an error the activation
// has failed, and must store nothing more: its state may depend on results that are lost.
func (p *checkpointPipeline) flush() error {
	a := p.activation
	p.mu.Lock()
	isEmpty := len(p.queued) == 0
	wantedCount := p.storedCount + len(p.queued)
	err := p.err
	p.mu.Unlock()
	if isEmpty {
		return err
	}
	p.insertMu.Lock()
	defer p.insertMu.Unlock()
	series, err := p.beginInsert(wantedCount)
	if len(series) == 0 {
		return err
	}
	ctx, cancel := a.WriteContext()
	defer cancel()
	err = a.checkpoints.InsertInOrder(ctx, a.generationID(), series)
	replaced, ok := errors.AsType[*runlog.ReplacedError](err)
	if ok {
		a.logIfActionIsLost(replaced.Own, replaced.Stored)
		err = mongostore.RetryAfter(0, err) // another process stored its result first, so replay the run at once with that result
	}
	p.endInsert(series, err)
	if err != nil {
		a.Fail(err)
	}
	return err
}

// beginInsert returns the checkpoints to insert. It returns nil after a failure, or if storedCount has already reached wantedCount.
func (p *checkpointPipeline) beginInsert(wantedCount int) ([]*checkpoint, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.err != nil || p.storedCount >= wantedCount {
		return nil, p.err
	}
	p.flushTimer.Stop()
	p.flushTimer = nil
	return p.queued, nil
}

func (p *checkpointPipeline) endInsert(series []*checkpoint, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err != nil {
		p.queued = nil
		p.err = err
		return
	}
	for _, cp := range series {
		p.queuedBytes -= cp.Data.Size()
	}
	p.queued = slices.Delete(p.queued, 0, len(series))
	p.storedCount += len(series)
}

// close rejects later checkpoints, which only a goroutine leaked by the workflow can add.
func (p *checkpointPipeline) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isClosed = true
}

// postpone delays the insert of cp, and reports true, if cp is the only queued checkpoint and is not in flight.
func (p *checkpointPipeline) postpone(cp *checkpoint, delay time.Duration) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	isWaiting := len(p.queued) == 1 && p.queued[0] == cp && p.flushTimer != nil && p.flushTimer.Stop()
	if isWaiting {
		p.flushTimer.Reset(delay)
	}
	return isWaiting
}

// dropCarried cancels a postponed insert, because the final commit has stored its checkpoint.
func (p *checkpointPipeline) dropCarried() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.flushTimer != nil && p.flushTimer.Stop() {
		p.queued = nil
	}
}
