package flow

import (
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runlog"
)

// pipeline is an activation's queue of checkpoints whose steps have already returned; see StepOptions.MayRepeatAfterCrash.
// It has at most one insert in flight, and sends nothing after a failure, so the stored checkpoints are a prefix of the queued ones.
type pipeline struct {
	activation *activation
	sending    sync.Mutex // held during an insert

	mu          sync.Mutex
	queued      []*checkpoint // oldest first; includes those in flight
	queuedBytes int
	storedCount int
	timer       *time.Timer // sends the checkpoints that are not in flight; nil if there are none
	isClosed    bool
	err         error // why the queued checkpoints were dropped
}

// A step waits for a queue that has reached one of these limits.
const (
	maxQueuedCheckpoints = 100
	maxQueuedBytes       = 1 << 20
)

// Of a branch's steps with MayRepeatAfterCrash, every tenth waits for the queue. A crashed process has stopped at the same
// step, so the next process knows how far that one can have come. Releases that run together must agree on the number.
// The rule also assumes that both processes make the same calls.
const stepsPerBarrier = 10

// A queue is sent this long after its first checkpoint, unless a call waits for it earlier. Fast steps thus share one insert.
// With a custom clock, the longer delay makes the writes of a test repeatable, and its crashes lose as much as real ones can.
const (
	defaultPipelineDelay     = time.Millisecond
	customClockPipelineDelay = time.Second
)

// prepareStep makes an ordinary step wait for the queue. For a step that may repeat, it decides whether Cancel may skip it.
func (c *Context) prepareStep(s *step) {
	if !s.MayRepeatAfterCrash {
		c.awaitQueued()
		c.confirmItem()
		return
	}
	c.cancelGuard.reachedRepeatableStep()
}

// storeOutcome stores the checkpoint of a step and returns it, as store does. If the step allows that, it only queues the checkpoint.
func (c *Context) storeOutcome(s *step, cp *checkpoint) *checkpoint {
	a := c.activation
	switch {
	case !s.MayRepeatAfterCrash: // what other branches have queued since the step began must not keep it from being stored
		return c.storeAheadOfQueue(cp)
	case cp.Kind != runlog.KindResult, cp.Data.Size() > runlog.MaxBatchedCheckpointBytes:
		c.stopIf(a.pipeline.storeQueued()) // not awaitQueued: another process may have had a result that it could queue
		cp = c.storeAheadOfQueue(cp)
	default:
		c.stopIf(a.pipeline.enqueue(cp))
		a.recordStored(cp)
		c.cancelGuard.gotNewCheckpoint() // cancelStep stores the queue first, and fails if another process was ahead
	}
	if c.repeatableSteps%stepsPerBarrier == 0 {
		c.awaitQueued()
	}
	return cp
}

// enqueue adds cp to the queue, and first waits if the queue is full.
func (p *pipeline) enqueue(cp *checkpoint) error {
	for {
		if isFull, err := p.tryEnqueue(cp); !isFull {
			return err
		}
		if err := p.storeQueued(); err != nil {
			return err
		}
	}
}

func (p *pipeline) tryEnqueue(cp *checkpoint) (isFull bool, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.err != nil:
		return false, p.err
	case p.isClosed:
		return false, errors.New("flow: a step returned after its activation had ended")
	case len(p.queued) >= maxQueuedCheckpoints, p.queuedBytes >= maxQueuedBytes:
		return true, nil
	}
	p.queued, p.queuedBytes = append(p.queued, cp), p.queuedBytes+cp.Data.Size()
	if p.timer == nil {
		p.timer = time.AfterFunc(p.activation.pipelineDelay, func() { _ = p.storeQueued() }) // an error fails the activation
	}
	return false, nil
}

// awaitQueued is storeQueued, but stops the branch after an error. It is for the points at which every process waits for
// its queue, because no other process can then have passed this one with checkpoints of its own.
func (c *Context) awaitQueued() {
	c.stopIf(c.activation.pipeline.storeQueued())
	c.cancelGuard.passedBarrier()
}

// storeQueued returns once the checkpoints that were queued before the call are durable. After an error the activation
// has failed, and must store nothing more: its state may depend on results that are lost.
func (p *pipeline) storeQueued() error {
	a := p.activation
	p.mu.Lock()
	isEmpty, wantedCount, err := len(p.queued) == 0, p.storedCount+len(p.queued), p.err
	p.mu.Unlock()
	if isEmpty {
		return err
	}
	p.sending.Lock()
	defer p.sending.Unlock()
	series, err := p.beginInsert(wantedCount)
	if len(series) == 0 {
		return err
	}
	ctx, cancel := a.writeContext()
	defer cancel()
	if err = a.checkpoints.InsertInOrder(ctx, a.generationID(), series); errors.Is(err, runlog.ErrResultReplaced) {
		err = mongostore.RetryAfter(0, err) // the next activation replays the stored result
	}
	if p.endInsert(series, err); err != nil {
		a.fail(err)
	}
	return err
}

// beginInsert returns the checkpoints to insert, or none if wantedCount are stored or the queue has failed.
func (p *pipeline) beginInsert(wantedCount int) ([]*checkpoint, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.err != nil || p.storedCount >= wantedCount {
		return nil, p.err
	}
	p.timer.Stop()
	p.timer = nil
	return p.queued, nil
}

func (p *pipeline) endInsert(series []*checkpoint, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err != nil {
		p.queued, p.err = nil, err
		return
	}
	for _, cp := range series {
		p.queuedBytes -= cp.Data.Size()
	}
	p.queued, p.storedCount = slices.Delete(p.queued, 0, len(series)), p.storedCount+len(series)
}

// close is the last storeQueued of an activation. A goroutine that the function has leaked can queue nothing after it.
func (p *pipeline) close() error {
	p.mu.Lock()
	p.isClosed = true
	p.mu.Unlock()
	return p.storeQueued()
}
