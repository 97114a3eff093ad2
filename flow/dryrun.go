package flow

import (
	"context"
	"maps"
	"time"

	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runlog"
)

// A checkpoint that a replay has not reached belongs to a call that is still ahead, or to one that a deploy has
// removed. Only the function can tell which. So the activation of a cancelled run first calls the function in a dry
// run, which executes no step and stores nothing.

// branchPath identifies a branch by the calls of Parallel that lead to it. The function itself has an empty path.
type branchPath []struct{ call, branch int }

// isConcurrentWith reports whether the paths lead into different branches of one Parallel.
func (p branchPath) isConcurrentWith(other branchPath) bool {
	for i := range min(len(p), len(other)) {
		if p[i] != other[i] {
			return p[i].call == other[i].call
		}
	}
	return false
}

// dryRunOptions says what the calls without a checkpoint return.
type dryRunOptions struct {
	// skipsLeft is how many more such calls may be skipped with a guessed result. Once it is 0, such a call stops its branch.
	skipsLeft   int
	guessesTrue bool // for a bool; any other guess is the zero value
	// cancels, if not nil, selects the calls that return ErrCancelled. It is called with the dry run's stateMu held.
	cancels func(c *Context, name string) bool
	// skipsCancelledChildren treats a child that was cancelled with the run as unfinished.
	skipsCancelledChildren bool
	// abandon, if not nil, is closed when the dry run must end although the function has not returned.
	abandon <-chan struct{}
}

// dryRun is the state of an activation that is a dry run. It is guarded by the activation's stateMu.
type dryRun struct {
	dryRunOptions
	reached        callPaths       // the calls that have a checkpoint, and the begun steps that must finish
	skipped        callPaths       // the calls without a checkpoint
	guessed        callPaths       // the skipped calls whose real result might have led the function elsewhere
	compensation   callPaths       // the skipped calls that follow ErrCancelled
	guessedBefore  map[string]bool // by skipped call: whether a guess came before it
	ignoresCancel  map[string]bool // by reached call
	lastGuessed    string
	stoppedAt      []string        // the calls without a checkpoint at which branches have stopped
	sources        map[string]bool // the pending calls that the calls of Select would store
	cancelledChild string          // the first child whose Wait has returned ErrCancelled
	// These fields are set when the dry run ends.
	failure        error
	hasFailed      bool
	unreachedCount int
}

// callPaths holds the branch of each call, by checkpoint name.
type callPaths map[string]branchPath

func (p callPaths) has(name string) bool {
	_, ok := p[name]
	return ok
}

// kindSkipped is the kind of the checkpoints that a dry run invents. They are never stored.
const kindSkipped = "skipped"

const maxSkippedCalls = 10_000

// runDry makes one dry run. It must not overlap the real call of the function, which may hold a lock of the user's.
func (a *activation) runDry(opts dryRunOptions) dryRun {
	d := a.newActivation(a.ctx)
	d.id, d.initial, d.history, d.labels = a.id, a.initial, a.history.Clone(), maps.Clone(a.initial.Labels)
	d.usedNames, d.unreachedSteps = make(map[string]bool, d.history.Count()), maps.Clone(a.unreachedSteps)
	d.dry = &dryRun{dryRunOptions: opts}
	ended := make(chan outcome, 1)
	go func() { ended <- d.execute() }()
	var limit <-chan time.Time
	if opts.skipsLeft > 0 {
		limit = time.After(defaultTimeSlice)
	}
	var o outcome
	select {
	case o = <-ended:
	case <-limit:
		d.fail(bugf("a guessed value has caused an endless loop"))
	case <-opts.abandon:
		d.fail(context.Cause(a.ctx))
	}
	d.stateMu.Lock()
	defer d.stateMu.Unlock()
	result := *d.dry
	*d.dry = dryRun{} // the function may still be running
	result.failure = d.failure
	result.hasFailed, result.unreachedCount = d.failure != nil || o.returned && o.status == runformat.Failed, d.unreachedCountLocked()
	return result
}

// skip returns the outcome of a call that has no checkpoint in a dry run.
func (c *Context) skip(name string) (cp *checkpoint) {
	a, d := c.activation, c.activation.dry
	a.locked(func() {
		if d.skipsLeft == 0 || a.failure != nil || d.cancels == nil && a.unreachedCountLocked() == 0 {
			d.stoppedAt = append(d.stoppedAt, name)
			return
		}
		d.skipsLeft--
		cp, d.skipped = &checkpoint{Name: name, Kind: kindSkipped}, withKey(d.skipped, name, c.path)
		d.guessedBefore = withKey(d.guessedBefore, name, len(d.guessed) > 0)
		if c.sawCancel {
			d.compensation = withKey(d.compensation, name, c.path)
		} else if d.cancels != nil && !c.ignoresCancel && d.cancels(c, name) {
			cp.Kind = runlog.KindCancelled
		}
	})
	if cp == nil {
		c.stop()
	}
	return cp
}

// guess returns the result of a skipped call.
func guess[T any](c *Context, name string) (v T) {
	a, d := c.activation, c.activation.dry
	a.locked(func() {
		d.guessed, d.lastGuessed = withKey(d.guessed, name, c.path), name
		if b, isBool := any(&v).(*bool); isBool {
			*b = d.guessesTrue
		}
	})
	return v
}
