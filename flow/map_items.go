package flow

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/runformat"
)

// mapCall is a call of Map. Only the caller's goroutine changes it.
type mapCall struct {
	caller     *Context
	name       string
	totalItems int
	body       func(branch *Context, i int) error
	events     chan mapItemEvent // has space for both events of each running item

	runformat.MapState      // Begun includes the items of earlier activations
	isBegunCountExact  bool // no process has begun an item beyond Begun
	begunEarlier       int  // the first value of Begun

	mustStoreBegunCount bool // the successes may not imply Begun, so it stays stored even if all items have begun
	limit               int  // in this activation
	begunInCheckpoints  int  // the highest number of begun items in the checkpoints, if this activation must consider it
	replayedSuccesses   int  // the items that have succeeded from their checkpoints alone

	items           []*mapItem   // those that this activation has begun
	begunHere       atomic.Int64 // len(items), for the items' goroutines
	running         int
	replaying       int  // running items that may have begun earlier, and have not reached a call without a checkpoint
	freeSlots       int  // the limit minus the items that have not returned
	maxItemsToBegin int  // the limit plus the successes that count
	mustStop        bool // an item has failed, or the run is cancelled
	hasFailure      bool // an item has returned an error that does not stem from the cancellation
}

type mapItem struct {
	owner           *mapCall
	branch          *Context
	isReplaying     bool
	endReplayOnce   sync.Once
	hasMadeNewCall  bool        // it has reached a call without a checkpoint
	hasCheckedLease atomic.Bool // see checkLeaseOncePerMapItem
	hasReturned     bool
	err             error
}

// mapItemEvent says that an item has ended, or has left its history. It passes one count of a working branch to the pool, so that
// the run is not suspended before the pool has begun the next item.
type mapItemEvent struct {
	item     *mapItem
	hasEnded bool
}

func (p *mapCall) run() error {
	c := p.caller
	if p.totalItems == 0 {
		return nil
	}
	c.activation.branches.addActiveCalls(-1)
	defer c.activation.branches.addActiveCalls(1)
	defer p.awaitRunning()
	p.runItems()
	if p.Stopped && !p.Cancelled && !slices.ContainsFunc(p.items, (*mapItem).hasNotSucceeded) {
		p.Stopped = false // Resume or a deploy has removed the error
		p.raiseBegunCount(p.begunInCheckpoints)
		isFirstHere := p.isBegunCountExact || slices.ContainsFunc(p.items, func(i *mapItem) bool { return i.hasMadeNewCall })
		if p.mustStop = isFirstHere && p.isCancelled(); p.mustStop {
			p.maxItemsToBegin = len(p.items)
		}
		p.runItems()
	}
	err := p.join()
	p.Limit = 0
	p.recordState()
	return err
}

func (i *mapItem) hasNotSucceeded() bool { return !i.hasReturned || i.err != nil }

// runItems returns once no item is running, and none may begin.
func (p *mapCall) runItems() {
	for {
		switch {
		case p.mayBeginItem():
			p.beginItem()
		case p.replaying == 0 && !p.Stopped && p.limit+p.replayedSuccesses < p.begunInCheckpoints:
			// A deploy has added calls to items that had ended, or the crash has lost queued checkpoints. Each item that was
			// running at the last checkpoint may have ended since.
			p.raiseBegunCount(p.begunInCheckpoints + p.limit)
			p.begunInCheckpoints, p.mustStoreBegunCount = 0, true
			p.recordState()
		case p.mustStop && p.replaying == 0:
			p.stopBeginningItems()
		case p.running > 0:
			p.handle(p.nextEvent())
		default:
			return
		}
	}
}

func (p *mapCall) mayBeginItem() bool {
	switch next := len(p.items); {
	case p.freeSlots == 0, next == p.totalItems:
		return false
	case next < p.Begun:
		return true
	case p.Stopped, p.isBegunCountExact && (p.mustStop || p.replaying > 0): // a replaying item may be about to fail
		return false
	default:
		return next < p.maxItemsToBegin
	}
}

func (p *mapCall) beginItem() {
	index := len(p.items)
	item := &mapItem{owner: p, branch: p.caller.newBranch(index), isReplaying: !p.isBegunCountExact || index < p.begunEarlier}
	if item.branch.mapItem = item; item.isReplaying {
		p.replaying++
	}
	p.items, p.freeSlots, p.running, p.Begun = append(p.items, item), p.freeSlots-1, p.running+1, max(p.Begun, index+1)
	p.begunHere.Add(1)
	p.recordState()
	p.caller.activation.branches.addWorking(1)
	go func() {
		defer func() { p.events <- mapItemEvent{item, true} }()
		item.hasReturned = item.branch.runBranch(func() { item.err = p.body(item.branch, index) })
	}()
}

// endReplay notes that the item, and so each item around it, has reached a call without a checkpoint. i may be nil.
func (i *mapItem) endReplay() {
	if i == nil {
		return
	}
	i.endReplayOnce.Do(func() {
		i.owner.caller.mapItem.endReplay()
		i.owner.caller.activation.branches.addWorking(1)
		i.owner.events <- mapItemEvent{i, false}
	})
}

func (p *mapCall) nextEvent() mapItemEvent {
	p.caller.activation.branches.addWorking(-1)
	event := <-p.events
	if event.hasEnded {
		p.running--
	}
	return event
}

// awaitRunning is for a caller that stops. The activation is then winding down.
func (p *mapCall) awaitRunning() {
	for p.running > 0 {
		p.nextEvent()
	}
}

func (p *mapCall) handle(event mapItemEvent) {
	c, item := p.caller, event.item
	if event.hasEnded && !item.hasReturned { // it keeps its place; if it was still replaying, no stop can be decided
		return
	}
	if item.isReplaying {
		item.isReplaying, p.replaying = false, p.replaying-1
	}
	if !event.hasEnded {
		item.hasMadeNewCall = true
		return
	}
	p.freeSlots++
	if wasCancelled := item.branch.sawCancel && !c.sawCancel; !p.Stopped && p.Begun < p.totalItems {
		p.hasFailure = p.hasFailure || item.err != nil && !wasCancelled
		p.mustStop = p.mustStop || item.err != nil || wasCancelled || (item.hasMadeNewCall || p.isBegunCountExact) && p.isCancelled()
	}
	if item.err == nil && (!p.mustStop || !item.hasMadeNewCall) {
		p.maxItemsToBegin++
	}
	if item.err == nil && !item.hasMadeNewCall {
		p.replayedSuccesses++
	}
}

func (p *mapCall) isCancelled() bool {
	c := p.caller
	return !c.sawCancel && !c.activation.dryRuns.isActive() && c.recentRun(time.Time{}).Cancel
}

// stopBeginningItems makes the number of begun items final, unless a deploy has put the other items ahead of stored results.
func (p *mapCall) stopBeginningItems() {
	c := p.caller
	if p.mustStop = false; p.Begun == p.totalItems {
		return
	}
	if !p.hasFailure && p.isCancelled() && p.nextItemPrecedesCheckpoint() {
		p.maxItemsToBegin = len(p.items) + p.freeSlots
		return
	}
	if p.Stopped, p.Cancelled = true, !p.hasFailure; !c.activation.dryRuns.isActive() {
		p.recordState()
		c.saveOrYield(func(r *run) bool { return r.Maps[p.name] == p.MapState })
	}
}

// nextItemPrecedesCheckpoint ignores the checkpoints of the other items, which may still be replaying in some branch.
func (p *mapCall) nextItemPrecedesCheckpoint() bool {
	c, own := p.caller, p.caller.path
	defer func() { c.path = own }()
	c.path = c.newBranch(p.Begun).path
	return c.activation.dryRuns.precedesCheckpoint(c, p.name)
}

func (p *mapCall) join() error {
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
