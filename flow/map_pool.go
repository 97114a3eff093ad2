package flow

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/runformat"
)

// pool is a call of Map. Only the caller's goroutine changes it.
//
// Every replay must finish the items that have begun. So an item makes no call until a commit has stored a count that covers it.
// That commit also checks the lease. A Map that has a checkpoint and no stored count has begun all its items.
type pool struct {
	caller *Context
	name   string
	count  int
	body   func(branch *Context, i int) error
	events chan poolEvent // has space for both events of each running item

	runformat.MapState      // Begun includes the items of earlier activations
	begunEarlier       int  // the first value of Begun
	isNew              bool // no earlier activation has reached the call
	reserve            int  // the further items that the stored count covers while the pool is running

	items      []*poolItem // those that this activation has begun
	running    int
	replaying  int  // running items that may have begun earlier, and have not reached a call without a checkpoint
	free       int  // the limit minus the items that have not returned
	mustStop   bool // an item has failed, or the run is cancelled
	hasFailure bool // an item has returned an error that does not stem from the cancellation
}

// Each commit rewrites the run's input, so it covers one further item for each inputBytesPerItem.
const inputBytesPerItem = 64 << 10

type poolItem struct {
	pool        *pool
	index       int
	branch      *Context
	isReplaying bool
	leaving     sync.Once
	hasReturned bool
	err         error
}

// poolEvent says that an item has ended, or has left its history. It passes one count of a working branch to the pool, so that
// the run is not suspended before the pool has begun the next item.
type poolEvent struct {
	item     *poolItem
	hasEnded bool
}

// newPool checkpoints the limit. A deploy may lower it, but the activation after a crash must reach every step that was in progress.
func (c *Context) newPool(name string, count, limit int) *pool {
	a := c.activation
	p := &pool{caller: c, name: name, count: count}
	stored, isStored := a.initial.Maps[name]
	p.isNew = !isStored && a.history.get(name) == nil
	switch p.MapState = stored; {
	case isStored:
		p.Begun = min(p.Begun, count)
	case !p.isNew, count <= limit:
		p.Begun = count
	default:
		p.Begun = limit
		c.leaveItemHistory()
		p.saveState()
	}
	if firstLimit := c.fixNumber(name, func() int { return limit }); !a.beganClean {
		limit = max(limit, firstLimit)
	}
	p.begunEarlier, p.free, p.reserve = p.Begun, min(limit, count), payloadSize(a.initial.Input)/inputBytesPerItem
	p.events = make(chan poolEvent, 2*p.free)
	return p
}

func (p *pool) run() error {
	c := p.caller
	if p.count == 0 {
		return nil
	}
	c.activation.countCalls(-1)
	defer c.activation.countCalls(1)
	defer p.end()
	p.runItems()
	if p.Stopped && !p.Cancelled && !slices.ContainsFunc(p.items, (*poolItem).hasNotSucceeded) {
		p.Stopped = false // Resume or a deploy has removed the error
		p.mustStop = p.isCancelled()
		p.runItems()
	}
	err := p.join()
	p.saveState() // the last items may have made no call
	return err
}

// end also runs if the caller stops. The activation is then winding down.
func (p *pool) end() {
	for p.running > 0 {
		p.nextEvent()
	}
	p.reserve = 0
	p.recordState()
}

func (i *poolItem) hasNotSucceeded() bool { return !i.hasReturned || i.err != nil }

// runItems returns once no item is running, and none may begin.
func (p *pool) runItems() {
	for {
		switch {
		case p.mayBeginItem():
			p.beginItem()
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
	default:
		return !p.Stopped && !p.mustStop && p.replaying == 0 // a replaying item may be about to fail
	}
}

func (p *pool) beginItem() {
	index := len(p.items)
	item := &poolItem{pool: p, index: index, branch: p.caller.newBranch(index), isReplaying: !p.isNew && index < p.begunEarlier}
	if item.branch.item = item; item.isReplaying {
		p.replaying++
	}
	p.items, p.free, p.running, p.Begun = append(p.items, item), p.free-1, p.running+1, max(p.Begun, index+1)
	p.recordState()
	p.caller.activation.addWorkingBranches(1)
	go func() {
		defer func() { p.events <- poolEvent{item, true} }()
		item.hasReturned = item.branch.runBranch(func() { item.err = p.body(item.branch, index) })
	}()
}

// recordState passes the state to the next commit, and returns it. A Map that has begun all its items needs none.
func (p *pool) recordState() runformat.MapState {
	a, state := p.caller.activation, p.MapState
	if !p.Stopped && len(p.items) > p.begunEarlier {
		state.Begun += p.reserve
	}
	if state.Begun >= p.count {
		state = runformat.MapState{}
	}
	a.locked(func() { a.maps = withKey(a.maps, p.name, state) })
	return state
}

// saveState commits the state, unless the run has it.
func (p *pool) saveState() {
	if state := p.recordState(); p.caller.activation.dry == nil {
		p.caller.saveOrYield(func(r *run) bool { return r.Maps[p.name] == state })
	}
}

// applyMaps writes the states of the activation's pools into r. stateMu must be held.
func (a *activation) applyMaps(r *run) {
	if len(a.maps) > 0 {
		all := map[string]runformat.MapState{}
		maps.Copy(all, r.Maps)
		maps.Copy(all, a.maps)
		maps.DeleteFunc(all, func(_ string, state runformat.MapState) bool { return state.Begun == 0 })
		r.Maps = all
	}
}

// leaveItemHistory must precede each call without a checkpoint. If the branch belongs to a new item, it stores that the item has begun.
func (c *Context) leaveItemHistory() {
	i := c.item
	if i.endReplay(); i == nil || i.index < i.pool.begunEarlier || c.activation.dry != nil {
		return
	}
	c.saveOrYield(func(r *run) bool {
		state, isStored := r.Maps[i.pool.name]
		return !isStored || i.index < state.Begun
	})
}

// endReplay notes that the item, and so each item around it, has reached a call without a checkpoint. i may be nil.
func (i *poolItem) endReplay() {
	if i == nil {
		return
	}
	i.leaving.Do(func() {
		i.pool.caller.item.endReplay()
		i.pool.caller.activation.addWorkingBranches(1)
		i.pool.events <- poolEvent{i, false}
	})
}

func (p *pool) nextEvent() poolEvent {
	p.caller.activation.addWorkingBranches(-1)
	event := <-p.events
	if event.hasEnded {
		p.running--
	}
	return event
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
		return
	}
	p.free++
	if wasCancelled := item.branch.sawCancel && !c.sawCancel; !p.Stopped && p.Begun < p.count {
		p.hasFailure = p.hasFailure || item.err != nil && !wasCancelled
		p.mustStop = p.mustStop || item.err != nil || wasCancelled || p.isCancelled()
	}
}

func (p *pool) isCancelled() bool {
	c := p.caller
	return !c.sawCancel && c.activation.dry == nil && c.snapshot(time.Time{}).Cancel
}

// decideStop makes the number of begun items final, unless a deploy has put the other items ahead of stored results.
func (p *pool) decideStop() {
	if p.mustStop = false; p.Begun == p.count {
		return
	}
	if !p.hasFailure && p.isCancelled() && p.nextItemPrecedesCheckpoint() {
		return
	}
	p.Stopped, p.Cancelled = true, !p.hasFailure
	p.saveState()
}

// nextItemPrecedesCheckpoint ignores the checkpoints of the other items, which may still be replaying in some branch.
func (p *pool) nextItemPrecedesCheckpoint() bool {
	c, own := p.caller, p.caller.path
	defer func() { c.path = own }()
	c.path = c.newBranch(p.Begun).path
	return c.precedesCheckpoint(p.name)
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
