package flow

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/runformat"
)

// pool is a call of Map. Only the caller's goroutine changes it.
type pool struct {
	caller *Context
	name   string
	count  int
	body   func(branch *Context, i int) error
	events chan poolEvent // has space for both events of each running item

	runformat.MapState      // Begun includes the items of earlier activations
	isExact            bool // no process has begun an item beyond Begun
	begunEarlier       int  // the first value of Begun

	keepsCount bool // the successes may not imply Begun, so it stays stored even if all items have begun
	limit      int  // in this activation
	stamped    int  // the highest number of begun items in the checkpoints, if this activation must consider it
	replayed   int  // the items that have succeeded from their checkpoints alone

	items      []*poolItem  // those that this activation has begun
	itemCount  atomic.Int64 // len(items), for the items' goroutines
	running    int
	replaying  int  // running items that may have begun earlier, and have not reached a call without a checkpoint
	free       int  // the limit minus the items that have not returned
	allowed    int  // the limit plus the successes that count
	mustStop   bool // an item has failed, or the run is cancelled
	hasFailure bool // an item has returned an error that does not stem from the cancellation
}

type poolItem struct {
	pool        *pool
	branch      *Context
	isReplaying bool
	leaving     sync.Once
	hasLeft     bool        // it has reached a call without a checkpoint
	isConfirmed atomic.Bool // see confirmItem
	hasReturned bool
	err         error
}

// poolEvent says that an item has ended, or has left its history. It passes one count of a working branch to the pool, so that
// the run is not suspended before the pool has begun the next item.
type poolEvent struct {
	item     *poolItem
	hasEnded bool
}

func (p *pool) run() error {
	c := p.caller
	if p.count == 0 {
		return nil
	}
	c.activation.branches.countCalls(-1)
	defer c.activation.branches.countCalls(1)
	defer p.awaitRunning()
	p.runItems()
	if p.Stopped && !p.Cancelled && !slices.ContainsFunc(p.items, (*poolItem).hasNotSucceeded) {
		p.Stopped = false // Resume or a deploy has removed the error
		p.raiseBegun(p.stamped)
		isFirstHere := p.isExact || slices.ContainsFunc(p.items, func(i *poolItem) bool { return i.hasLeft })
		if p.mustStop = isFirstHere && p.isCancelled(); p.mustStop {
			p.allowed = len(p.items)
		}
		p.runItems()
	}
	err := p.join()
	p.Limit = 0
	p.recordState()
	return err
}

func (i *poolItem) hasNotSucceeded() bool { return !i.hasReturned || i.err != nil }

// runItems returns once no item is running, and none may begin.
func (p *pool) runItems() {
	for {
		switch {
		case p.mayBeginItem():
			p.beginItem()
		case p.replaying == 0 && !p.Stopped && p.limit+p.replayed < p.stamped:
			// A deploy has added calls to items that had ended, or the crash has lost queued checkpoints. Each item that was
			// running at the last checkpoint may have ended since.
			p.raiseBegun(p.stamped + p.limit)
			p.stamped, p.keepsCount = 0, true
			p.recordState()
		case p.mustStop && p.replaying == 0:
			p.decideStop()
		case p.running > 0:
			p.handle(p.nextEvent())
		default:
			return
		}
	}
}

func (p *pool) mayBeginItem() bool {
	switch next := len(p.items); {
	case p.free == 0, next == p.count:
		return false
	case next < p.Begun:
		return true
	case p.Stopped, p.isExact && (p.mustStop || p.replaying > 0): // a replaying item may be about to fail
		return false
	default:
		return next < p.allowed
	}
}

func (p *pool) beginItem() {
	index := len(p.items)
	item := &poolItem{pool: p, branch: p.caller.newBranch(index), isReplaying: !p.isExact || index < p.begunEarlier}
	if item.branch.item = item; item.isReplaying {
		p.replaying++
	}
	p.items, p.free, p.running, p.Begun = append(p.items, item), p.free-1, p.running+1, max(p.Begun, index+1)
	p.itemCount.Add(1)
	p.recordState()
	p.caller.activation.branches.addWorking(1)
	go func() {
		defer func() { p.events <- poolEvent{item, true} }()
		item.hasReturned = item.branch.runBranch(func() { item.err = p.body(item.branch, index) })
	}()
}

// endReplay notes that the item, and so each item around it, has reached a call without a checkpoint. i may be nil.
func (i *poolItem) endReplay() {
	if i == nil {
		return
	}
	i.leaving.Do(func() {
		i.pool.caller.item.endReplay()
		i.pool.caller.activation.branches.addWorking(1)
		i.pool.events <- poolEvent{i, false}
	})
}

func (p *pool) nextEvent() poolEvent {
	p.caller.activation.branches.addWorking(-1)
	event := <-p.events
	if event.hasEnded {
		p.running--
	}
	return event
}

// awaitRunning is for a caller that stops. The activation is then winding down.
func (p *pool) awaitRunning() {
	for p.running > 0 {
		p.nextEvent()
	}
}

func (p *pool) handle(event poolEvent) {
	c, item := p.caller, event.item
	if event.hasEnded && !item.hasReturned { // it keeps its place; if it was still replaying, no stop can be decided
		return
	}
	if item.isReplaying {
		item.isReplaying, p.replaying = false, p.replaying-1
	}
	if !event.hasEnded {
		item.hasLeft = true
		return
	}
	p.free++
	if wasCancelled := item.branch.sawCancel && !c.sawCancel; !p.Stopped && p.Begun < p.count {
		p.hasFailure = p.hasFailure || item.err != nil && !wasCancelled
		p.mustStop = p.mustStop || item.err != nil || wasCancelled || (item.hasLeft || p.isExact) && p.isCancelled()
	}
	if item.err == nil && (!p.mustStop || !item.hasLeft) {
		p.allowed++
	}
	if item.err == nil && !item.hasLeft {
		p.replayed++
	}
}

func (p *pool) isCancelled() bool {
	c := p.caller
	return !c.sawCancel && !c.activation.dry.isActive() && c.snapshot(time.Time{}).Cancel
}

// decideStop makes the number of begun items final, unless a deploy has put the other items ahead of stored results.
func (p *pool) decideStop() {
	c := p.caller
	if p.mustStop = false; p.Begun == p.count {
		return
	}
	if !p.hasFailure && p.isCancelled() && p.nextItemPrecedesCheckpoint() {
		p.allowed = len(p.items) + p.free
		return
	}
	if p.Stopped, p.Cancelled = true, !p.hasFailure; !c.activation.dry.isActive() {
		p.recordState()
		c.saveOrYield(func(r *run) bool { return r.Maps[p.name] == p.MapState })
	}
}

// nextItemPrecedesCheckpoint ignores the checkpoints of the other items, which may still be replaying in some branch.
func (p *pool) nextItemPrecedesCheckpoint() bool {
	c, own := p.caller, p.caller.path
	defer func() { c.path = own }()
	c.path = c.newBranch(p.Begun).path
	return c.activation.dry.precedesCheckpoint(c, p.name)
}

func (p *pool) join() error {
	branches, errs, allReturned := make([]*Context, len(p.items)), make([]error, len(p.items)), true
	for i, item := range p.items {
		branches[i], errs[i], allReturned = item.branch, item.err, allReturned && item.hasReturned
	}
	p.caller.joinBranches(branches, allReturned)
	err := errors.Join(errs...)
	if !p.Cancelled || p.caller.sawCancel && err != nil {
		return err
	}
	p.caller.sawCancel = true
	return errors.Join(err, ErrCancelled)
}
