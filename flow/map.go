package flow

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/runformat"
)

// Map calls fn for each item, in order and with at most limit items in progress, and returns the results in that order. Each
// item is a branch as in Parallel, and the next one begins as soon as any has succeeded. An item that waits is still in progress.
//
// name must be unique among the run's calls of Map, and limit must be positive. fn must put i or the item into the names of its
// calls. items must have the same order on every replay.
//
// After an error or a cancellation, no further item begins. Map waits for those in progress, and joins their errors in order.
// The result of an item that has failed or not begun is the zero value. Map returns ErrCancelled if a cancellation has kept
// items from beginning. After Engine.Resume has retried the failed items, the remaining ones begin.
func Map[In, Out any](c *Context, name string, items []In, limit int, fn func(c *Context, i int, item In) (Out, error)) ([]Out, error) {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("Map", validateName("name", name))
	if limit < 1 {
		c.blockIfInvalid("Map", invalid("limit", fmt.Sprintf("must be positive, got %d", limit)))
	}
	if fn == nil {
		c.blockIfInvalid("Map", invalid("fn", "must not be nil"))
	}
	c.reserveName(mapPrefix+name, nil)
	results := make([]Out, len(items))
	if len(items) == 0 {
		return results, nil
	}
	limit = min(limit, len(items))
	p := &pool{caller: c, name: mapPrefix + name, count: len(items), free: limit, events: make(chan poolEvent, 2*limit)}
	p.body = func(branch *Context, i int) error {
		out, err := fn(branch, i, items[i])
		if err == nil {
			results[i] = out
		}
		return err
	}
	return results, p.run()
}

const mapPrefix = "map "

// pool is a call of Map. Only the caller's goroutine uses it.
//
// Items begin in order, and only a success frees a place. So earlier activations have begun no more items than the limit plus the
// items that now succeed from their checkpoints alone. After an error, the pool lets such items free their places, until no item is
// replaying. It then stores the number of begun items in the run, so that later replays do not depend on timing.
type pool struct {
	caller *Context
	name   string
	count  int
	body   func(branch *Context, i int) error
	events chan poolEvent // has space for both events of each running item

	items              []*poolItem // those that have begun
	running, replaying int
	free, withheld     int // places; an item that ends once mustStop is set withholds its own
	mustStop           bool
	hasFailure         bool               // an item has returned an error that does not stem from the cancellation
	stop               *runformat.MapStop // nil until the number of items is final
}

type poolItem struct {
	pool        *pool
	branch      *Context
	hasLeftOnce sync.Once
	hasLeft     bool // it has reached a call without a checkpoint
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
	c.activation.countCalls(-1)
	defer c.activation.countCalls(1)
	defer p.awaitRunning()
	if stored, ok := c.activation.initial.Maps[p.name]; ok {
		p.stop = &stored
		if p.runItems(); !stored.Cancelled && !slices.ContainsFunc(p.items, (*poolItem).hasNotSucceeded) {
			p.stop = nil // Resume or a deploy has removed the error
		}
	}
	p.runItems()
	return p.join()
}

func (i *poolItem) hasNotSucceeded() bool { return !i.hasReturned || i.err != nil }

// runItems returns once no item is running, and none may begin.
func (p *pool) runItems() {
	for {
		switch {
		case p.free > 0 && len(p.items) < p.count && (p.stop == nil || len(p.items) < p.stop.Begun):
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

func (p *pool) beginItem() {
	index := len(p.items)
	item := &poolItem{pool: p, branch: p.caller.newBranch(index)}
	item.branch.item = item
	p.items, p.free, p.running, p.replaying = append(p.items, item), p.free-1, p.running+1, p.replaying+1
	p.caller.activation.addWorkingBranches(1)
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
	i.hasLeftOnce.Do(func() {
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

// awaitRunning is for a caller that stops. The activation is then winding down.
func (p *pool) awaitRunning() {
	for p.running > 0 {
		p.nextEvent()
	}
}

func (p *pool) handle(event poolEvent) {
	c, item := p.caller, event.item
	if !event.hasEnded {
		item.hasLeft = true
		p.replaying--
		return
	}
	if !item.hasReturned { // it keeps its place; if it was still replaying, the number of begun items stays unknown
		return
	}
	if !item.hasLeft {
		p.replaying--
	}
	if wasCancelled := item.branch.sawCancel && !c.sawCancel; p.stop == nil {
		p.hasFailure = p.hasFailure || item.err != nil && !wasCancelled
		p.mustStop = p.mustStop || item.err != nil || wasCancelled || item.hasLeft && p.isCancelled()
	}
	if p.mustStop && (item.hasLeft || item.err != nil) {
		p.withheld++
	} else {
		p.free++
	}
}

func (p *pool) isCancelled() bool {
	c := p.caller
	return !c.sawCancel && c.activation.dry == nil && c.snapshot(time.Time{}).Cancel
}

// decideStop makes the number of begun items final, unless a deploy has put this call ahead of stored results.
func (p *pool) decideStop() {
	c, a := p.caller, p.caller.activation
	stop := runformat.MapStop{Begun: len(p.items), Cancelled: !p.hasFailure && len(p.items) < p.count}
	if p.mustStop = false; stop.Cancelled && p.isCancelled() && c.precedesCheckpoint(p.name) {
		p.free, p.withheld = p.free+p.withheld, 0
		return
	}
	if p.stop = &stop; a.dry != nil || stop.Begun == p.count {
		return
	}
	a.locked(func() { a.stoppedMaps = withKey(a.stoppedMaps, p.name, stop) })
	c.saveOrYield(func(r *run) bool { return r.Maps[p.name] == stop })
}

// applyMapStops writes the activation's stops into r. stateMu must be held.
func (a *activation) applyMapStops(r *run) {
	if len(a.stoppedMaps) > 0 {
		all := map[string]runformat.MapStop{}
		maps.Copy(all, r.Maps)
		maps.Copy(all, a.stoppedMaps)
		r.Maps = all
	}
}

func (p *pool) join() error {
	branches, errs, allReturned := make([]*Context, len(p.items)), make([]error, len(p.items)), true
	for i, item := range p.items {
		branches[i], errs[i], allReturned = item.branch, item.err, allReturned && item.hasReturned
	}
	p.caller.joinBranches(branches, allReturned)
	err := errors.Join(errs...)
	if p.stop == nil || !p.stop.Cancelled || p.caller.sawCancel && err != nil {
		return err
	}
	p.caller.sawCancel = true
	return errors.Join(err, ErrCancelled)
}
