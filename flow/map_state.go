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

// newMapCall checkpoints the limit, because a deploy may lower it after a crash. checkLeaseOncePerMapItem stores a higher one.
func (c *Context) newMapCall(name string, count, limit int) *mapCall {
	a := c.activation
	p := &mapCall{caller: c, name: name, totalItems: count}
	p.isBegunCountExact = a.clean.beganClean && a.history.Get(name) != nil
	a.clean.addUnresolvedAttempts(1) // after a clean commit, a checkpoint without a state would mean that all items have begun
	firstLimit := c.replayOrStoreNumber(name, func() int { return limit })
	a.clean.addUnresolvedAttempts(-1)
	if stored, ok := a.initial.Maps[name]; ok {
		p.MapState, p.mustStoreBegunCount = stored, stored.Begun >= count
	} else if p.isBegunCountExact {
		p.Begun = count
	}
	if limit > firstLimit {
		p.Limit = max(p.Limit, limit)
	}
	if !p.isBegunCountExact {
		limit, p.begunInCheckpoints = max(limit, firstLimit, p.Limit), a.history.BegunItemsOf(name)
	}
	p.limit = min(limit, count)
	p.raiseBegunCount(p.begunInCheckpoints)
	p.begunEarlier, p.freeSlots, p.maxItemsToBegin, p.events = p.Begun, p.limit, p.limit, make(chan mapItemEvent, 2*p.limit)
	return p
}

// raiseBegunCount leaves a stopped Map as it is, because a former lease holder may have stored a checkpoint after the decision.
func (p *mapCall) raiseBegunCount(n int) {
	if !p.Stopped {
		p.Begun = max(p.Begun, n)
	}
	p.Begun = min(p.Begun, p.totalItems)
}

// recordState passes the state to the next commit. A Map that has begun all its items usually needs none.
func (p *mapCall) recordState() {
	a, state := p.caller.activation, p.MapState
	if state.Begun == p.totalItems && state.Limit == 0 && !p.mustStoreBegunCount {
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

// addBegunCount notes in a checkpoint of the item how many items have begun. i may be nil.
func (i *mapItem) addBegunCount(cp *checkpoint) *checkpoint {
	if i != nil {
		cp.MapName, cp.BegunItems = i.owner.name, int(i.owner.begunHere.Load())
	}
	return cp
}

// checkLeaseOncePerMapItem checks the lease before an item's first child or step without MayRepeatAfterCrash. The queued checkpoints must be stored.
// The next holder is then sure to find the success that let the item begin.
func (c *Context) checkLeaseOncePerMapItem() {
	i := c.mapItem
	if i == nil || i.hasCheckedLease.Load() {
		return
	}
	for inner := i; inner != nil; inner = inner.owner.caller.mapItem {
		if p := inner.owner; p.Limit > 0 {
			c.saveOrYield(func(r *run) bool { return r.Maps[p.name].Limit == p.Limit })
		}
	}
	c.stopIf(c.activation.view.refreshUnlessReadSince(time.Now()))
	i.hasCheckedLease.Store(true)
}
