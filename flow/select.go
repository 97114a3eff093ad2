package flow

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Source is something that Select can wait for: a *Child, or the result of OnSignal.
type Source interface{ source() source }

// OnSignal returns a Source that is ready when the run has an unread signal with the given name that decodes into T. Use the
// same T for the WaitForSignal or Answer that reads it. A request of Engine.Ask that does not decode is rejected and dropped.
func OnSignal[T any](name string) Source {
	return source{signalName: name, reader: readerOf[T]{}}
}

// Select suspends the run until one of the sources is ready, and returns its index. It consumes nothing: call WaitForSignal or
// Child.Wait next, which then has its outcome. Of several ready sources, the first wins. A child is ready once it has finished,
// and stays ready, so leave it out of later calls. Each replay checks all sources, so use Map for more than a few hundred children.
// To race steps, make them children.
//
// name must be unique among the run's calls of Select. The timeout is as for WaitForSignal. The checkpoint holds the winner's name,
// so a deploy may reorder the sources. If it removes the winner, the run is blocked.
//
// The only errors are ErrTimeout and ErrCancelled. The index is then -1.
func Select(c *Context, name string, timeout time.Duration, sources ...Source) (int, error) {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("Select", validateName("name", name))
	return c.selectSource(name, c.newTimedWait(runformat.SelectKind.Call(name), timeout), sources)
}

// SelectUntil is like Select, but waits until t, so that several calls can share one deadline. It ignores a signal that was sent at or
// after t, by the sender's Config.Clock, and a child that finished at or after t. That holds even if the run reaches the call after t.
//
// Signals with one name are read in the order in which they were stored, so a late one also hides those that were stored after it.
//
// t must be before the year 10000, and is fixed when the call is first reached. The zero time is in the past, like any other early time.
// The only errors are ErrTimeout and ErrCancelled.
func SelectUntil(c *Context, name string, t time.Time, sources ...Source) (int, error) {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("SelectUntil", validateName("name", name))
	w := c.newTimedWait(runformat.SelectKind.Call(name), 0)
	w.deadline, w.isDeadlineFixed = c.validateDeadline("SelectUntil", t), true
	return c.selectSource(name, w, sources)
}

func (c *Context) selectSource(name string, w waitCall, sources []Source) (int, error) {
	w.sources = c.validateSources(sources)
	c.blockIfSourceIsLost(w)
	c.activation.dryRuns.noteSelectSources(w)
	cp := c.replayOrWait(w)
	if err := c.deliverCheckpointError(cp, name); err != nil {
		return -1, err
	}
	if c.activation.dryRuns.hasSkipped(cp) {
		return c.activation.dryRuns.guessSource(c, w), nil
	}
	var winner string
	_ = json.Unmarshal([]byte(cp.Data.JSON), &winner) // a damaged value matches no source, which blocks the run below
	i := slices.IndexFunc(w.sources, func(s source) bool { return s.name() == winner })
	if i < 0 {
		c.stopIf(bugf("%q has chosen %q, which is no longer among its sources; keep that source until those runs have finished",
			cp.Name, winner))
	}
	return i, nil
}

// source is a signal or a child that a call waits for. A nil *Child has the zero source, which validate rejects.
type source struct {
	signalName string
	reader     signalReader
	child      *childRef
}

func (s source) source() source { return s }

func (s source) name() string {
	if s.child != nil {
		return runformat.ChildCall(s.child.idAndQueue.Child, 0)
	}
	return runformat.SignalKind.Call(s.signalName)
}

func (s source) validate(c *Context, field string) error {
	switch {
	case s.reader != nil:
		return validateName(field+".name", s.signalName)
	case s.child == nil:
		return invalid(field, "must not be nil")
	case s.child.parent != c.activation.generationID():
		return invalid(field, "must come from StartChild in this run")
	}
	return nil
}

func (c *Context) validateSources(sources []Source) []source {
	if len(sources) == 0 {
		c.blockIfInvalid("Select", invalid("sources", "must not be empty"))
	}
	checked, isUsed := make([]source, len(sources)), make(map[[2]string]bool, len(sources))
	for i, s := range sources {
		if s != nil {
			checked[i] = s.source()
		}
		key := [2]string{checked[i].signalName}
		if checked[i].child != nil {
			key[1] = checked[i].child.idAndQueue.Child
		}
		if checked[i].validate(c, "") != nil || isUsed[key] { // reject duplicates too, because the checkpoint could not tell them apart
			field := fmt.Sprintf("sources[%d]", i)
			c.blockIfInvalid("Select", cmp.Or(checked[i].validate(c, field), invalid(field, "must not repeat an earlier source")))
		}
		isUsed[key] = true
	}
	return checked
}

// sourceCallName returns the name of the pending call that addSelectSources records for s.
func (w waitCall) sourceCallName(s source) string {
	if s.child != nil {
		return s.child.resultCallName
	}
	return runformat.SelectSourceCall(w.name, s.signalName)
}

// addSelectSources records that a Select waits for its sources. Each signal gets a pending call of its own, because Engine.Signal in
// earlier releases wakes a run only if a pending call names exactly that signal.
func (a *activation) addSelectSources(w waitCall, since time.Time) {
	for _, s := range w.sources {
		if s.child != nil {
			a.children.addWaiters(s.child.resultCallName, 1)
		} else {
			a.calls.setPending(w.sourceCallName(s), callState{Since: since, Signal: s.signalName, Select: w.name})
		}
	}
}

func (a *activation) removeSelectSources(w waitCall) {
	for _, s := range w.sources {
		if s.child != nil {
			a.children.addWaiters(s.child.resultCallName, -1)
		} else {
			a.locked(func() { a.calls.removeLocked(w.sourceCallName(s)) })
		}
	}
}

// checkSelect returns the outcome of a Select that has a ready source, or nil.
func (c *Context) checkSelect(r *run, w waitCall, isLate func(time.Time) bool) *checkpoint {
	for _, s := range w.sources {
		var isReady bool
		if s.child == nil {
			_, isReady = c.activation.signals.nextSignal(c, r, w.name, s, isLate)
		} else {
			isReady = c.isChildReady(r, w, *s.child, isLate)
		}
		if isReady {
			winner, _ := json.Marshal(s.name())
			return &checkpoint{Name: w.name, Kind: runlog.KindResult, Data: payload{JSON: string(winner)}}
		}
	}
	return nil
}

// isChildReady reports whether a child has finished before the Select's deadline. After the deadline it reads the child's own run, because
// busy workers may have delayed the notification of a child that did finish in time.
func (c *Context) isChildReady(r *run, w waitCall, ch childRef, isLate func(time.Time) bool) bool {
	a := c.activation
	if a.children.mayHaveNewResult(ch.resultCallName, r) {
		c.stopIf(a.children.readResults(r.Wakeups))
	}
	if cp := a.history.Get(ch.resultCallName); cp != nil && !isLate(cp.At) {
		return cp.Kind != runlog.KindCancelled || !c.mustCancel(r, w.name)
	}
	if !isLate(a.now()) || c.mustCancel(r, w.name) {
		return false
	}
	q, err := a.queueNamed(ch.idAndQueue.Queue)
	c.stopIf(err)
	var inspection *mongostore.Inspection
	stored, err := retryTransientValue(a, func() (stored *run, err error) {
		stored, inspection, err = q.inspect(a.ctx, ch.idAndQueue.Child)
		return stored, err
	})
	if errors.Is(err, mongostore.ErrNotFound) || errors.Is(err, mongostore.ErrDamaged) {
		return false
	}
	c.stopIf(err)
	return r.hasStarted(stored) && runformat.IsFinished(stored.Status) && !isLate(inspection.Summary.FinishedAt)
}
