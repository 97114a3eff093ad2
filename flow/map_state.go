package flow

import (
	"maps"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file stores and restores how many items of a Map have begun. Even a cancelled run must replay all begun items, or it could not undo
// their effects.
//
// Each commit stores that count, but after a crash it may be too low, so the replay computes an upper bound. Each success lets one more
// item begin: with a limit of 3 and 5 items that succeed from their checkpoints, at most 8 have begun. If a deploy adds a step to the
// items, they no longer succeed from checkpoints alone. For that case, each checkpoint of an item also records the count.

// newMapCall restores the state of a Map. It stores the limit as a checkpoint. Otherwise a deploy that lowers the limit after a crash would
// make the replay miss items that have begun.
func (c *Context) newMapCall(name string, count, limit int) *mapCall {
	a := c.activation
	p := &mapCall{caller: c, name: name, totalItems: count}
	p.isBegunCountExact = a.clean.beganClean && a.history.Get(name) != nil
	// Count the next call as an unresolved attempt, so that the run is not marked clean if the branch stops in it. Otherwise the next replay
	// would find a clean run with a stored limit and no MapState, and conclude that all items have begun.
	a.clean.addUnresolvedAttempts(1)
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
	p.begunBeforeActivation, p.unusedConcurrency, p.maxItemsToBegin, p.events = p.Begun, p.limit, p.limit, make(chan mapItemEvent, 2*p.limit)
	return p
}

// raiseBegunCount raises Begun to n. The count of a stopped Map is final, even if a former lease holder has since begun more items.
func (p *mapCall) raiseBegunCount(n int) {
	if !p.Stopped {
		p.Begun = max(p.Begun, n)
	}
	p.Begun = min(p.Begun, p.totalItems)
}

// recordState passes the Map's state to the activation's next commit. To save space, it clears the state once a replay no longer needs it.
// It does not commit: with a commit for each item, the writes of Cancel and Signal would keep failing with version conflicts.
func (p *mapCall) recordState() {
	a, state := p.caller.activation, p.MapState
	if state.Begun == p.totalItems && state.Limit == 0 && !p.mustStoreBegunCount {
		state = runformat.MapState{}
	}
	a.locked(func() { a.maps = withKey(a.maps, p.name, state) })
}

// mapStates holds the state of each call of Map, by name. A state is zero once all items have begun. activation.stateMu guards it.
type mapStates map[string]runformat.MapState

// applyLocked writes the states into r.Maps, and removes those that are zero.
func (m mapStates) applyLocked(r *run) {
	if len(m) > 0 {
		all := map[string]runformat.MapState{}
		maps.Copy(all, r.Maps)
		maps.Copy(all, m)
		maps.DeleteFunc(all, func(_ string, state runformat.MapState) bool { return state.Begun == 0 })
		r.Maps = all
	}
}

// origin returns the place of the current call. In a Map, it includes how many items have begun.
func (c *Context) origin() runformat.Origin {
	o := runformat.Origin{Branch: string(c.path)}
	if i := c.mapItem; i != nil {
		o.MapName, o.BegunItems = i.owner.name, int(i.owner.begunInThisActivation.Load())
	}
	return o
}

// checkLeaseOncePerMapItem checks the lease before an item's first side effect, and stores the Map's limit if a deploy raised it. Otherwise
// a process that lost the lease could begin an item that its successor misses, and so never undoes. Flush the pipeline first.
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
