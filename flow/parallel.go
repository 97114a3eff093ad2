package flow

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
)

// Parallel runs each branch in its own goroutine, waits for all of them, and joins their errors in order. A branch
// must use the Context that it is given. Names are unique across all branches. Branches run on every replay, so they
// may set variables of the function, but must not depend on each other's timing.
//
// A branch that waits stays in memory while another one works, and continues within about a second of its deadline,
// signal or child's result. The run is suspended once all branches wait.
func Parallel(c *Context, branches ...func(*Context) error) error {
	c.beginCall()
	defer c.endCall()
	for i, branch := range branches {
		if branch == nil {
			c.blockIfInvalid("Parallel", invalid(fmt.Sprintf("branches[%d]", i), "must not be nil"))
		}
	}
	return c.runBranches(len(branches), func(branch *Context, i int) error { return branches[i](branch) })
}

// ForEach calls fn for each item, in a Parallel of at most limit branches. Branch j takes the items j, j+limit and so
// on, until its first error, so a slow item delays the later items of its branch. Map avoids that. limit must be positive.
// fn must put i or the item into the names of its calls.
func ForEach[T any](c *Context, items []T, limit int, fn func(c *Context, i int, item T) error) error {
	c.beginCall()
	defer c.endCall()
	if limit < 1 {
		c.blockIfInvalid("ForEach", invalid("limit", fmt.Sprintf("must be positive, got %d", limit)))
	}
	if fn == nil {
		c.blockIfInvalid("ForEach", invalid("fn", "must not be nil"))
	}
	limit = min(limit, len(items))
	return c.runBranches(limit, func(branch *Context, first int) error {
		for i := first; i < len(items); i += limit {
			if err := fn(branch, i, items[i]); err != nil {
				return err
			}
		}
		return nil
	})
}

func (c *Context) runBranches(n int, body func(branch *Context, i int) error) error {
	if n == 0 {
		return nil
	}
	branches, errs, returned := make([]*Context, n), make([]error, n), make([]bool, n)
	var wg sync.WaitGroup
	var ended atomic.Int64
	c.activation.branches.addWorking(n - 1) // n-1, because the caller stops working while its n branches do
	c.activation.branches.addBranchesInsideCalls(-1)
	defer c.activation.branches.addBranchesInsideCalls(1)
	for i := range branches {
		branches[i] = c.newBranch(i)
		wg.Go(func() {
			defer func() {
				if ended.Add(1) < int64(n) {
					c.activation.branches.addWorking(-1)
				}
			}()
			returned[i] = branches[i].runBranch(func() { errs[i] = body(branches[i], i) })
		})
	}
	wg.Wait()
	c.joinBranches(branches, !slices.Contains(returned, false))
	return errors.Join(errs...)
}

// newBranch returns a Context for the branch with the given index in the Parallel, ForEach or Map that c is executing.
func (c *Context) newBranch(index int) *Context {
	inherited := c.branchState
	inherited.signalWaitCounts, inherited.resumableFailures, inherited.passedActions = maps.Clone(c.signalWaitCounts), nil, nil
	branch := &Context{activation: c.activation, branchState: inherited, path: c.pathOfBranch(index), hasMadeCall: true, mapItem: c.mapItem}
	branch.log.inherit(&c.log)
	return branch
}

func (c *Context) pathOfBranch(index int) branchPath {
	return c.path + branchPath(strconv.Itoa(c.parallelCallCount)+"."+strconv.Itoa(index)+"/")
}

// joinBranches merges the states of the ended branches into their parent c. If a branch has stopped instead of returning, c stops too.
func (c *Context) joinBranches(branches []*Context, allReturned bool) {
	c.parallelCallCount++
	c.cancelGuard.beganJoin()
	if !allReturned || c.stopped.Load() {
		c.stop()
	}
	for _, branch := range branches {
		c.join(branch.branchState)
	}
	c.log.join(branches)
}

// join merges the state of a returned branch into s. For each signal, it takes the higher count of waits. At most one branch can have
// raised that count, because waits in two branches would get the same checkpoint name, which blocks the run.
func (s *branchState) join(branch branchState) {
	s.cancelGuard.joinedBranch(branch.cancelGuard)
	s.pipelinedStepCount = max(s.pipelinedStepCount, branch.pipelinedStepCount)
	s.sawCancel = s.sawCancel || branch.sawCancel
	s.passedActions = append(s.passedActions, branch.passedActions...)
	for name, waits := range branch.signalWaitCounts {
		s.signalWaitCounts = withKey(s.signalWaitCounts, name, max(s.signalWaitCounts[name], waits))
	}
	for failure, call := range branch.resumableFailures {
		s.resumableFailures = withKey(s.resumableFailures, failure, call)
	}
}

// branchPath identifies a branch by a "<call>.<branch>/" for each Parallel that leads to it. The function itself has an empty path.
type branchPath string

// isConcurrentWith reports whether the paths lead into different branches of one Parallel.
func (p branchPath) isConcurrentWith(other branchPath) bool {
	for i := range min(len(p), len(other)) {
		if p[i] != other[i] {
			return strings.Count(string(p[:i]), ".") > strings.Count(string(p[:i]), "/") // they differ in a branch, and not in a call
		}
	}
	return false
}
