package flow

import (
	"maps"
	"time"

	"github.com/execstore/mongostore/internal/runformat"
)

// This file stores and restores how many items of a Map have begun.
//
// Every replay must finish the items that have begun, so each commit stores their number. After a crash that number may be too
// low. But items begin in order, and only after a success. So no process has begun more items than the limit plus those that now
// succeed from their checkpoints alone. A deploy can invalidate that count, so the items' checkpoints store a lower bound.

// newPool checkpoints the limit, because a deploy may lower it after a crash. confirmItem stores a higher one.
func (c *Context) newPool(name string, count, limit int) *pool {
	a := c.activation
	p := &pool{caller: c, name: name, count: count}
	p.isExact = a.clean.beganClean && a.history.Get(name) != nil
	a.clean.addUnresolvedAttempts(1) // after a clean commit, a checkpoint without a state would mean that all items have begun
	firstLimit := c.fixNumber(name, func() int { return limit })
	a.clean.addUnresolvedAttempts(-1)
	if stored, ok := a.initial.Maps[name]; ok {
		p.MapState, p.keepsCount = stored, stored.Begun >= count
	} else if p.isExact {
		p.Begun = count
	}
	if limit > firstLimit {
		p.Limit = max(p.Limit, limit)
	}
	if !p.isExact {
		limit, p.stamped = max(limit, firstLimit, p.Limit), a.history.BegunItemsOf(name)
	}
	p.limit = min(limit, count)
	p.raiseBegun(p.stamped)
	p.begunEarlier, p.free, p.allowed, p.events = p.Begun, p.limit, p.limit, make(chan poolEvent, 2*p.limit)
	return p
}

// raiseBegun leaves a stopped Map as it is, because a former lease holder may have stored a checkpoint after the decision.
func (p *pool) raiseBegun(n int) {
	if !p.Stopped {
		p.Begun = max(p.Begun, n)
	}
	p.Begun = min(p.Begun, p.count)
}

// recordState passes the state to the next commit. A Map that has begun all its items usually needs none.
func (p *pool) recordState() {
	a, state := p.caller.activation, p.MapState
	if state.Begun == p.count && state.Limit == 0 && !p.keepsCount {
		state = runformat.MapState{}
	}
	a.locked(func() { a.maps = withKey(a.maps, p.name, state) })
}

// mapStates holds the state of each call of Map, by name. A state is zero once all items have begun. activation.stateMu guards it.
type mapStates map[string]runformat.MapState

// applyLocked writes the states of the activation's pools into r. stateMu must be held.
func (m mapStates) applyLocked(r *run) {
	if len(m) > 0 {
		all := map[string]runformat.MapState{}
		maps.Copy(all, r.Maps)
		maps.Copy(all, m)
		maps.DeleteFunc(all, func(_ string, state runformat.MapState) bool { return state.Begun == 0 })
		r.Maps = all
	}
}

// stamp notes in a checkpoint of the item how many items have begun. i may be nil.
func (i *poolItem) stamp(cp *checkpoint) *checkpoint {
	if i != nil {
		cp.MapName, cp.BegunItems = i.pool.name, int(i.pool.itemCount.Load())
	}
	return cp
}

// confirmItem checks the lease before an item's first child or step without MayRepeatAfterCrash. The queued checkpoints must be stored.
// The next holder is then sure to find the success that let the item begin.
func (c *Context) confirmItem() {
	i := c.item
	if i == nil || i.isConfirmed.Load() {
		return
	}
	for inner := i; inner != nil; inner = inner.pool.caller.item {
		if p := inner.pool; p.Limit > 0 {
			c.saveOrYield(func(r *run) bool { return r.Maps[p.name].Limit == p.Limit })
		}
	}
	c.stopIf(c.activation.view.refreshUnlessReadSince(time.Now()))
	i.isConfirmed.Store(true)
}
