package flow

import (
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runlog"
)

// checkpointPipeline is an activation's queue of checkpoints whose steps have already returned; see StepOptions.MayRepeatAfterCrash.
// It has at most one insert in flight, and sends nothing after a failure, so the stored checkpoints are a prefix of the queued ones.
type checkpointPipeline struct {
	activation *activation
	insertMu   sync.Mutex // held during an insert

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
const stepsPerPipelineFlush = 10

// A queue is sent this long after its first checkpoint, unless a call waits for it earlier. Fast steps thus share one insert.
// With a custom clock, the longer delay makes the writes of a test repeatable, and its crashes lose as much as real ones can.
const (
	defaultPipelineDelay     = time.Millisecond
	customClockPipelineDelay = time.Second
)

// preparePipelineForStep makes an ordinary step wait for the queue. For a step that may repeat, it decides whether Cancel may skip it.
func (c *Context) preparePipelineForStep(s *step) {
	if !s.MayRepeatAfterCrash {
		c.flushPipeline()
		c.checkLeaseOncePerMapItem()
		return
	}
	c.cancelGuard.reachedRepeatableStep()
}

// storeOutcome stores the checkpoint of a step and returns it, as store does. If the step allows that, it only queues the checkpoint.
func (c *Context) storeOutcome(s *step, cp *checkpoint) *checkpoint {
	a := c.activation
	switch {
	case !s.MayRepeatAfterCrash: // what other branches have queued since the step began must not keep it from being stored
		return c.storeBypassingPipeline(cp)
	case cp.Kind != runlog.KindResult, cp.Data.Size() > runlog.MaxBatchedCheckpointBytes:
		c.stopIf(a.pipeline.flush()) // not flushPipeline: another process may have had a result that it could queue
		cp = c.storeBypassingPipeline(cp)
	default:
		c.stopIf(a.pipeline.enqueue(cp))
		a.recordNewCheckpoint(cp)
		c.cancelGuard.gotNewCheckpoint() // cancelStep stores the queue first, and fails if another process was ahead
	}
	if c.repeatableStepCount%stepsPerPipelineFlush == 0 {
		c.flushPipeline()
	}
	return cp
}

// enqueue adds cp to the queue, and first waits if the queue is full.
func (p *checkpointPipeline) enqueue(cp *checkpoint) error {
	for {
		if isFull, err := p.tryEnqueue(cp); !isFull {
			return err
		}
		if err := p.flush(); err != nil {
			return err
		}
	}
}

func (p *checkpointPipeline) tryEnqueue(cp *checkpoint) (isFull bool, err error) {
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
		p.timer = time.AfterFunc(p.activation.pipelineDelay, func() { _ = p.flush() }) // an error fails the activation
	}
	return false, nil
}

// flushPipeline is flush, but stops the branch after an error. It is for the points at which every process waits for
// its queue, because no other process can then have passed this one with checkpoints of its own.
func (c *Context) flushPipeline() {
	c.stopIf(c.activation.pipeline.flush())
	c.cancelGuard.flushedPipeline()
}

// flush returns once the checkpoints that were queued before the call are durable. After an error the activation
// has failed, and must store nothing more: its state may depend on results that are lost.
func (p *checkpointPipeline) flush() error {
	a := p.activation
	p.mu.Lock()
	isEmpty, wantedCount, err := len(p.queued) == 0, p.storedCount+len(p.queued), p.err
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
func (p *checkpointPipeline) beginInsert(wantedCount int) ([]*checkpoint, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.err != nil || p.storedCount >= wantedCount {
		return nil, p.err
	}
	p.timer.Stop()
	p.timer = nil
	return p.queued, nil
}

func (p *checkpointPipeline) endInsert(series []*checkpoint, err error) {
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

// close is the last flush of an activation. A goroutine that the function has leaked can queue nothing after it.
func (p *checkpointPipeline) close() error {
	p.mu.Lock()
	p.isClosed = true
	p.mu.Unlock()
	return p.flush()
}
