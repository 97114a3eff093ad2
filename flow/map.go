package flow

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Map calls fn for each item, in order and with at most limit items in progress, and returns the results in that order. Each item is a
// branch as in Parallel, and the next one begins as soon as any has succeeded. An item that waits is still in progress.
//
// name must be unique among the run's calls of Map, and limit must be positive. fn must put the item, or else i, into the names of its
// calls. items must have the same order on every replay. The run is blocked if an item reaches a call that another of the items has made,
// or if both limit and len(items) exceed 50,000; see Parallel.
//
// After an error or a cancellation, no further item begins, except those that a crashed process may have begun. Map waits for the items in
// progress, and joins their errors in order. It returns ErrCancelled if a cancellation has kept items from beginning. The result of an item
// that has failed or not begun is the zero value. See docs/flow/branches.md#branches.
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
	c.checkBranchCount("Map", "limit", min(limit, len(items)))
	p := c.newMapCall(runformat.MapKind.Call(name), len(items), limit)
	results := make([]Out, len(items))
	hashed := hashItems(c, items)
	p.itemFunc = func(branch *Context, i int) error {
		branch.items = c.itemsWith(hashed[i])
		out, err := fn(branch, i, items[i])
		if err == nil {
			results[i] = out
		}
		return err
	}
	return results, p.run()
}

// mapCall is the state of one call of Map. Only the goroutine that has called Map changes it.
type mapCall struct {
	caller     *Context
	name       string
	totalItems int
	itemFunc   func(branch *Context, i int) error
	events     chan mapItemEvent // buffered for two events per running item, so that no item blocks on a send

	runformat.MapState         // the stored state; its field Begun includes the items that earlier activations began
	isBegunCountExact     bool // true if no crashed process can have begun more than Begun items
	begunBeforeActivation int  // the value of Begun when this activation reached the call

	mustStoreBegunCount bool // keep Begun in the run even after all items have begun, because a replay could not derive it
	limit               int  // the maximum number of items in progress in this activation
	begunInCheckpoints  int  // after a crash, the highest count of begun items that the items' checkpoints record; otherwise 0
	replayedSuccesses   int  // the number of items that have succeeded by replaying checkpoints, without any new call

	items                 []*mapItem   // the items that this activation has begun, in order
	begunInThisActivation atomic.Int64 // a copy of len(items) that the items' goroutines may read
	runningItems          int
	replayingItems        int  // the number of running items that may have begun earlier, and have so far only replayed checkpoints
	unusedConcurrency     int  // the limit minus the begun items that have not returned
	maxItemsToBegin       int  // a cap on len(items); it starts at limit, and grows as items succeed
	mustStopNewItems      bool // an item has failed or the run is cancelled, and stopBeginningItems has yet to handle that
	hasFailure            bool // an item has returned an error that does not stem from the cancellation
}

type mapItem struct {
	owner           *mapCall
	branch          *Context
	isReplaying     bool
	endReplayOnce   sync.Once
	hasMadeNewCall  bool        // the item has reached a call without a checkpoint
	hasCheckedLease atomic.Bool // checkLeaseOncePerMapItem has succeeded for this item
	hasReturned     bool
	err             error
}

// mapItemEvent reports that an item has ended, or has reached its first call without a checkpoint. Until Map has handled the event, the
// event counts as a working branch in branchSet.working. Otherwise that count could reach zero, which suspends the run, before Map has
// begun the next item.
type mapItemEvent struct {
	item     *mapItem
	hasEnded bool
}

func (p *mapCall) run() error {
	c := p.caller
	if p.totalItems == 0 {
		return nil
	}
	c.activation.branches.addBranchesInsideCalls(-1)
	defer c.activation.branches.addBranchesInsideCalls(1)
	defer p.awaitRunningItems()
	p.runItems()
	if p.Stopped && !p.Cancelled && !slices.ContainsFunc(p.items, (*mapItem).hasNotSucceeded) {
		p.Stopped = false // the item whose error had stopped the Map has now succeeded, after Resume or a deploy
		p.raiseBegunCount(p.begunInCheckpoints)
		isFirstHere := p.isBegunCountExact || slices.ContainsFunc(p.items, func(i *mapItem) bool { return i.hasMadeNewCall })
		p.mustStopNewItems = isFirstHere && p.isCancelled()
		if p.mustStopNewItems {
			p.maxItemsToBegin = len(p.items)
		}
		p.runItems()
	}
	err := p.joinItems()
	p.Limit = 0
	p.recordState()
	return err
}

func (i *mapItem) hasNotSucceeded() bool { return !i.hasReturned || i.err != nil }

// runItems begins items and handles their events, until no item is running and no further one may begin.
func (p *mapCall) runItems() {
	for {
		switch {
		case p.mayBeginItem():
			p.beginItem()
		case p.replayingItems == 0 && !p.Stopped && p.limit+p.replayedSuccesses < p.begunInCheckpoints:
			// Map begins p.limit items, and then one more for each success. The checkpoints record more than that, so some successes did not replay:
			// a deploy has added calls, or a crash has lost checkpoints. The crashed process may have begun another p.limit items. Count those as
			// begun, so that none is left half done.
			p.raiseBegunCount(p.begunInCheckpoints + p.limit)
			p.begunInCheckpoints = 0
			p.mustStoreBegunCount = true
			p.recordState()
		case p.mustStopNewItems && p.replayingItems == 0:
			p.stopBeginningItems()
		case p.runningItems > 0:
			p.handleItemEvent(p.nextEvent())
		default:
			return
		}
	}
}

func (p *mapCall) mayBeginItem() bool {
	switch next := len(p.items); {
	case p.unusedConcurrency == 0, next == p.totalItems:
		return false
	case next < p.Begun:
		return true
	// Begin no new item while earlier ones are replaying, because one of them may return a stored error, which stops the Map.
	case p.Stopped, p.isBegunCountExact && (p.mustStopNewItems || p.replayingItems > 0):
		return false
	default:
		return next < p.maxItemsToBegin
	}
}

func (p *mapCall) beginItem() {
	index := len(p.items)
	item := &mapItem{owner: p, branch: p.caller.newBranch(index), isReplaying: !p.isBegunCountExact || index < p.begunBeforeActivation}
	item.branch.log.setMode(logIfNextCallIsNew) // the code before the Map does not show whether an earlier activation has begun this item
	item.branch.mapItem = item
	if item.isReplaying {
		p.replayingItems++
	}
	p.items = append(p.items, item)
	p.unusedConcurrency--
	p.runningItems++
	p.Begun = max(p.Begun, index+1)
	p.begunInThisActivation.Add(1)
	p.recordState()
	p.caller.activation.branches.addWorking(1)
	go func() {
		defer func() { p.events <- mapItemEvent{item, true} }()
		item.hasReturned = item.branch.runBranch(func() { item.err = p.itemFunc(item.branch, index) })
	}()
}

// endReplay tells the item's Map, and every enclosing Map, that the item has reached a call without a checkpoint. i may be nil.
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
		p.runningItems--
	}
	return event
}

// awaitRunningItems waits for the goroutines of all items, so that none outlives a caller whose branch has stopped.
func (p *mapCall) awaitRunningItems() {
	for p.runningItems > 0 {
		p.nextEvent()
	}
}

func (p *mapCall) handleItemEvent(event mapItemEvent) {
	c := p.caller
	item := event.item
	if event.hasEnded && !item.hasReturned { // the item's branch has stopped, for example at a wait, so it is still in progress
		return
	}
	if item.isReplaying {
		item.isReplaying = false
		p.replayingItems--
	}
	if !event.hasEnded {
		item.hasMadeNewCall = true
		return
	}
	p.unusedConcurrency++
	wasCancelled := item.branch.sawCancel && !c.sawCancel
	if !p.Stopped && p.Begun < p.totalItems {
		p.hasFailure = p.hasFailure || item.err != nil && !wasCancelled
		p.mustStopNewItems = p.mustStopNewItems || item.err != nil || wasCancelled ||
			(item.hasMadeNewCall || p.isBegunCountExact) && p.isCancelled()
	}
	if item.err == nil && (!p.mustStopNewItems || !item.hasMadeNewCall) {
		p.maxItemsToBegin++
	}
	if item.err == nil && !item.hasMadeNewCall {
		p.replayedSuccesses++
	}
}

func (p *mapCall) isCancelled() bool {
	c := p.caller
	return !c.sawCancel && !c.activation.isDryRun() && c.recentRun(time.Time{}).Cancel
}

// stopBeginningItems commits that no further item may begin, so that every replay agrees.
func (p *mapCall) stopBeginningItems() {
	c := p.caller
	p.mustStopNewItems = false
	if p.Begun == p.totalItems {
		return
	}
	p.Stopped = true
	p.Cancelled = !p.hasFailure
	if !c.activation.isDryRun() {
		p.recordState()
		c.saveOrYield(func(r *run) bool { return r.Maps[p.name] == p.MapState })
	}
}

func (p *mapCall) joinItems() error {
	branches := make([]*Context, len(p.items))
	errs := make([]error, len(p.items))
	allReturned := true
	for i, item := range p.items {
		branches[i] = item.branch
		errs[i] = item.err
		allReturned = allReturned && item.hasReturned
	}
	p.caller.joinBranches(branches, allReturned)
	err := errors.Join(errs...)
	if !p.Cancelled || p.caller.sawCancel && err != nil {
		return err
	}
	p.caller.receiveCancel(p.name)
	return errors.Join(err, ErrCancelled)
}

// This section stores and restores how many items of a Map have begun. Even a cancelled run must replay all begun items, or it could not
// undo their effects.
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
	// Count storing the limit as an unresolved attempt, so that the run is not marked clean if the branch stops during that write. Otherwise
	// the next replay would find a clean run with a stored limit and no MapState, and conclude that all items have begun.
	a.clean.addUnresolvedAttempts(1)
	firstLimit := c.replayOrStoreNumber(name, func() int { return limit })
	a.clean.addUnresolvedAttempts(-1)
	if stored, ok := a.initial.Maps[name]; ok {
		p.MapState = stored
		p.mustStoreBegunCount = stored.Begun >= count
	} else if p.isBegunCountExact {
		p.Begun = count
	}
	if limit > firstLimit {
		p.Limit = max(p.Limit, limit)
	}
	if !p.isBegunCountExact {
		limit = max(limit, firstLimit, p.Limit)
		p.begunInCheckpoints = a.history.BegunItemsOf(name)
	}
	p.limit = min(limit, count)
	p.raiseBegunCount(p.begunInCheckpoints)
	p.begunBeforeActivation = p.Begun
	p.unusedConcurrency = p.limit
	p.maxItemsToBegin = p.limit
	p.events = make(chan mapItemEvent, 2*p.limit)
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
	a := p.caller.activation
	state := p.MapState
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

// origin returns the branch and the items of the current call, for its checkpoint. In a Map, it adds the Map's name and how many items
// have begun.
func (c *Context) origin() runformat.Origin {
	o := runformat.Origin{Branch: string(c.path), Item: c.itemHashes()}
	if i := c.mapItem; i != nil {
		o.MapName = i.owner.name
		o.BegunItems = int(i.owner.begunInThisActivation.Load())
	}
	return o
}

// checkLeaseOncePerMapItem checks the lease before an item's first side effect. Otherwise a process that has lost the lease could begin an
// item that the new lease holder misses, and so never undoes. It also stores the Map's limit if a deploy has raised it. The caller must
// flush the pipeline first.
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
