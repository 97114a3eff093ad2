package flow

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This section compares a run's stored calls with those of its function, for Options.Strict and CheckReplay.

// HasCall reports whether the run has stored the call with the given name. A stored call is a checkpoint, a wait that the run has
// reached, or a step with a failed, postponed or interrupted attempt. HasCall lets changed code keep a call for only the runs that
// have made it. It is also true for the call to which Engine.Rewind has last rewound the run, so that the run repeats that call,
// unless the call's branch has since gone on without it.
//
// name is as in Checkpoint.Name, such as "step pay", "sleep month", "signal shipped#1" or "start " and a child's ID. "step pay" and
// "action pay" mean the same. Any other kind of name blocks the run.
//
// Use the result only to choose between code that begins with that call, and code that never makes it. The result changes once the run
// makes the call, so a replay could not repeat any other decision. For a call in a branch, call HasCall in that branch.
//
// HasCall stores nothing, and also works without Options.Strict.
func (c *Context) HasCall(name string) bool {
	c.beginExclusiveUse()
	defer c.endExclusiveUse()
	a := c.activation
	call := runformat.ParseCall(name)
	var names []string // the names under which the call may be stored; nil if HasCall does not accept its kind
	switch call.Kind {
	case runformat.StepKind, runformat.ActionKind:
		names = []string{runformat.StepCall(call.Name, 0), runformat.ActionKind.Call(call.Name), a.initial.currentCall(name)}
	case runformat.ChildStartKind, runformat.ChildKind:
		names = []string{runformat.ChildCall(call.Name, 0), runformat.ChildStartKind.Call(call.Name)}
	case runformat.SleepKind, runformat.SelectKind, runformat.MapKind, runformat.SignalKind:
		names = []string{name}
	default:
		if call.Kind.IsValue() {
			names = []string{name}
		}
	}
	if names == nil || call.Name == "" || call.Kind == runformat.SignalKind && call.Wait < 1 {
		c.blockIfInvalid("HasCall", invalid("name", `must name a call with its kind, as in "step NAME", "sleep NAME" or "signal NAME#1"`))
	}
	return slices.ContainsFunc(names, a.isStoredCall) || c.isAtRewoundCall(names)
}

// isAtRewoundCall reports whether the run was last rewound to a call in names, and has still to repeat that call. It returns false if a
// call that was stored after the rewind lies ahead of this branch, because the run has then gone on without the rewound call. For example,
// the run may have executed the same step under a new name, and making the old call too would repeat the effect.
func (c *Context) isAtRewoundCall(names []string) bool {
	a := c.activation
	rewind := a.initial.CurrentRewind()
	if rewind.NextSeq == 0 || !slices.Contains(names, a.initial.currentCall(rewind.From)) {
		return false
	}
	isExcepted := a.initial.unreachedExceptions()
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return !slices.ContainsFunc(a.storedCalls(), func(name string) bool {
		call := a.initial.Calls[name]
		isNewer := !isExcepted[name] && !call.Cancelled // a rewind keeps only excepted and cancelled calls
		branch := call.Branch
		if cp := a.history.Get(name); cp != nil {
			isNewer = cp.Seq >= rewind.NextSeq && !isChildResult(name) // a child's result has no branch, but its start has
			branch = cp.Branch
		}
		return isNewer && !a.position.usedNames[name] && !branchPath(branch).isConcurrentWith(c.path)
	})
}

// isStoredCall reports whether the named call has a checkpoint or an attempt, or is a wait that the run has reached. A wait counts even if
// Pending is false, because a replay that ends before it reaches the wait clears that flag.
func (a *activation) isStoredCall(name string) bool {
	call, hasState := a.initial.Calls[name]
	return a.history.Get(name) != nil || hasAttempt(call) || hasState && isWaitName(name) && call.Select == ""
}

// storedCalls returns the names of the run's stored calls. A name may occur twice.
func (a *activation) storedCalls() []string {
	names := slices.DeleteFunc(slices.Collect(maps.Keys(a.initial.Calls)), func(name string) bool { return !a.isStoredCall(name) })
	return slices.AppendSeq(names, maps.Keys(a.history.All()))
}

// missedCalls returns the entries of calls that the dry run d has not reached. It omits a call that a rewind has kept through
// Rewind.Except, if no replay has reached that call since. It adds childWaitCall if d has waited for fewer children than the stored run
// has.
func (a *activation) missedCalls(d dryRun, calls []string) []string {
	waits := d.waits()
	isExcepted := a.initial.unreachedExceptions()
	calls = slices.DeleteFunc(calls, func(name string) bool {
		if d.reached.has(name) || waits[name] {
			return true
		}
		call := a.initial.currentCall(name)
		return isExcepted[call] || isChildResult(name) && waits[call] // a child's result may be stored before its start
	})
	if d.childWaitCount < a.initial.CurrentChildWaits() {
		calls = append(calls, childWaitCall)
	}
	return calls
}

// checkIfStrict makes the dry run of Options.Strict, and sets strictBug if the run must be blocked. A check during the real replay would
// come too late: by the time it found a missed call, the changed code could already have begun a step, or stored a Keep.
func (a *activation) checkIfStrict() error {
	r := a.initial
	dr := &a.dryRuns
	if !a.opts.Strict || r.IsUndoing() || runformat.IsSchedule(r.ID, r.DefinitionID) {
		return nil
	}
	calls := a.storedCalls()
	if len(calls) == 0 {
		return nil
	}
	d := dr.runDry(dryRunOptions{precedesReplay: true, abort: a.ctx.Done()})
	dr.strictBug = d.activationFailure
	if dr.strictBug == nil {
		dr.strictBug = a.missedCallsBug(d, a.missedCalls(d, calls))
	}
	if dr.strictBug != nil || len(r.CurrentExceptions().Unreached) == 0 {
		// This plan saves the dry runs of a cancellation. The cancellation must still wait until the real replay has reached the same calls
		// as this dry run. A function that ranges over a Go map can make a new call first, and ErrCancelled from that call would hide the
		// others.
		dr.cancelPlan = &cancelPlan{callsToReach: d.reached}
	}
	if dr.strictBug == nil {
		return nil
	}
	// If the run was deleted or replaced while its checkpoints were being read, the dry run may have seen only some of them, and the bug would
	// be false. Read the run again to detect that case.
	_, err := a.view.refresh()
	return err
}

const replayHangsMessage = "the workflow has not reached its next calls within a minute; a branch must not wait for another, " +
	"as on a channel, and slow work belongs in a step"

// missedCallsBug returns the error for the calls that the dry run d has missed, or nil if there are none.
func (a *activation) missedCallsBug(d dryRun, missed []string) error {
	if len(missed) == 0 {
		return nil
	}
	oldest := slices.MinFunc(missed, a.compareAge)
	details := fmt.Sprintf("\nThe replay %s, and misses %s.", d.describeEnd(), quoteNames(missed))
	return a.differenceBug(oldest, a.remedyForMissedCall(d, oldest)+details)
}

// A strict run stores how many children it has waited for, and the sources of each unfinished Select, because no checkpoint shows either.
// Otherwise a deploy could remove the source "shipped" from a waiting Select unnoticed, and the run would time out and refund an order that
// has shipped.

// childWaitCall is the name under which an error reports a missed Child.Wait. The error cannot name the child: a run may wait for thousands
// of children, so it stores only their number.
const childWaitCall = "Child.Wait"

func (a *activation) applyChildWaitsLocked(r *run) {
	if n := len(a.children.waitCounts); a.opts.Strict && n > r.CurrentChildWaits() {
		r.ChildWaits = runformat.ChildWaits{ValidIn: r.Generation, Count: n}
	}
}

// sourcesToStore returns the value of callState.Sources: the names of a Select's sources as JSON, or "" for another wait or without Strict.
func (a *activation) sourcesToStore(w waitCall) string {
	if !a.opts.Strict || w.sources == nil {
		return ""
	}
	text, _ := json.Marshal(w.sourceNames()) // strings always encode
	return string(text)
}

func (w waitCall) sourceNames() (names []string) {
	for _, s := range w.sources {
		names = append(names, s.name())
	}
	return names
}

// blockIfSourceIsLost fails a dry run of a strict engine if an unfinished Select no longer has a source with which it began to wait.
func (c *Context) blockIfSourceIsLost(w waitCall) {
	a := c.activation
	if !a.opts.Strict || !a.dryRuns.isActive() || a.history.Get(w.name) != nil {
		return
	}
	var stored []string
	_ = json.Unmarshal([]byte(a.initial.Calls[w.name].Sources), &stored) // the text is empty unless a strict engine has reached the call
	current := w.sourceNames()
	if i := slices.IndexFunc(stored, func(name string) bool { return !slices.Contains(current, name) }); i >= 0 {
		c.stopIf(a.differenceBug(w.name+": "+stored[i], remedyForLostSource(stored[i])))
	}
}

// This section has the advice in the errors of Options.Strict and CheckReplay about a missed call. A replay cannot distinguish an added
// call from a renamed one, so each remedy begins with the case to which it applies. No remedy suggests a plain rollback, because the old
// code would then block the runs that have stored calls of the new code.

const (
	beginWithVersion = "begin the function with v := flow.Version(c, n) for a new version n"
	keepWithVersion  = "let older runs keep it with flow.Version."
	// The remedy for a renamed signal does not use HasCall. A run that waited only for the old name would time out unnoticed once the
	// sender uses the new name.
	readBothNames = "If the signal was renamed, read both names (docs/flow/signals.md#renaming-a-signal): "

	addedWaitRemedy = "If a branch or a source of Select was added, " + beginWithVersion + ", and add it only if v >= n."
	unchangedRemedy = "If the code has not changed, make it deterministic, for example by sorting the keys of a Go map."
)

// differenceBug returns the error for a missed call. causes.ParseDifference parses the error's first two lines.
func (a *activation) differenceBug(call, remedy string) error {
	return bugf("workflow %q does not reach the stored call %q\n%s", a.initial.DefinitionID, call, remedy)
}

// compareAge orders calls by their checkpoints, oldest first. An error names the oldest missed call, so that runs which one deploy has
// broken get the same error, however far each has come.
func (a *activation) compareAge(x, y string) int {
	return cmp.Or(cmp.Compare(a.seqOf(x), a.seqOf(y)), cmp.Compare(x, y))
}

// seqOf returns the sequence number of a call's checkpoint. A call without one counts as the newest.
func (a *activation) seqOf(name string) int {
	return cmp.Or(a.history.Get(name), &checkpoint{Seq: math.MaxInt}).Seq
}

// remedyForMissedCall returns one line with the remedies for a stored call that the dry run d has not reached.
func (a *activation) remedyForMissedCall(d dryRun, missed string) string {
	if call := a.initial.Calls[missed]; call.Select != "" {
		return remedyForLostSource(runformat.SignalKind.Call(call.Signal))
	}
	if added := a.newCallBefore(d, missed); added != "" {
		return fmt.Sprintf("If the new call %q was added, %s, and make that call only if v >= n || %s. %s %s",
			added, beginWithVersion, hasCallExpression(added), remedyForRemoval(missed), unchangedRemedy)
	}
	return fmt.Sprintf("%s If a return or another call was added before it, %s, and execute the addition only if v >= n. %s",
		remedyForRemoval(missed), beginWithVersion, unchangedRemedy)
}

func remedyForRemoval(missed string) string {
	switch kind := runformat.ParseCall(missed).Kind; {
	case kind == runformat.SignalKind:
		return readBothNames + "keep the stored wait, and if it returns an error, poll the new name with a negative timeout. " +
			"Pass the new name to any GuardSignals before that wait. If the wait was removed, " + keepWithVersion
	case kind == runformat.ChildKind, missed == childWaitCall:
		return "If the wait for the child was removed, " + keepWithVersion
	case kind == runformat.LimitKind:
		return "If the step's Ticket was changed or removed, " + keepWithVersion
	case kind == runformat.SelectKind:
		return remedyWithHasCall(missed) + " " + readBothNames + "keep both among the sources."
	}
	return remedyWithHasCall(missed)
}

func remedyWithHasCall(missed string) string {
	return "If the stored call was renamed, removed or moved, make it in its old place, instead of any replacement, whenever " +
		hasCallExpression(missed) + " is true."
}

// remedyForLostSource returns the remedy for a waiting Select that lacks the source with the given name.
func remedyForLostSource(name string) string {
	const removal = "If the source was removed, keep it among the sources until those runs have finished."
	if runformat.ParseCall(name).Kind == runformat.SignalKind {
		return readBothNames + "keep both among the sources. " + removal
	}
	return removal
}

func hasCallExpression(name string) string {
	if runformat.ParseCall(name).Kind == runformat.ChildStartKind { // the ID differs between runs
		return `c.HasCall("start " + the child's ID)`
	}
	return "c.HasCall(" + strconv.Quote(name) + ")"
}

// newCallBefore returns a call that a deploy seems to have added before missed, or "". That is a call which is new to the run, and at which
// the dry run d has stopped. A call in a concurrent branch does not count. Nor does any call if d has reached a checkpoint that is newer
// than missed: d has then passed the place of missed, and unchanged code would stop at a new call too.
func (a *activation) newCallBefore(d dryRun, missed string) string {
	branch := branchPath(a.initial.Calls[missed].Branch) // an older wait lacks it, and then every branch counts
	if cp := a.history.Get(missed); cp != nil {
		branch = branchPath(cp.Branch)
	}
	for name, path := range d.reached {
		// A deploy may add Version or Now anywhere, so a newer checkpoint of theirs does not show that d has passed the place of missed.
		isAddable := name == runformat.VersionCall || runformat.ParseCall(name).Kind.IsValue()
		if !isAddable && a.history.Get(name) != nil && a.seqOf(name) > a.seqOf(missed) && !path.isConcurrentWith(branch) {
			return ""
		}
	}
	for _, name := range slices.Sorted(maps.Keys(d.stoppedAt)) {
		if !a.initial.hasReached(name) && !d.stoppedAt[name].isConcurrentWith(branch) {
			return name
		}
	}
	return ""
}

// hasReached reports whether an earlier activation may have stopped at a call that has no checkpoint.
func (r *run) hasReached(name string) bool {
	_, hasState := r.Calls[name]
	return hasState || isChildResult(name) || slices.ContainsFunc(r.Tickets, func(t ticket) bool { return t.Call == name })
}

// This section checks the stored values.

// valueChecker makes an activation and its dry runs reject a stored value that would lose a JSON member when it is decoded, as after a
// deploy has renamed a field. wholeValues remembers the values that lose nothing, so that each is checked only once. A valueChecker is safe
// for concurrent use, and a nil one checks nothing.
type valueChecker struct{ wholeValues sync.Map }

// checkedValue is a key of wholeValues. typ is nil for a result that the activation has encoded.
type checkedValue struct {
	cp  *checkpoint
	typ reflect.Type
}

// markWhole exempts cp from the check. Call it for a result that this activation has encoded, because no deploy has changed its type since.
func (v *valueChecker) markWhole(cp *checkpoint) {
	if v != nil {
		v.wholeValues.Store(checkedValue{cp: cp}, true)
	}
}

// decodeInput decodes the run's input, or blocks the run.
func decodeInput[In any](c *Context, input payload) In {
	in := decodeOrBlockRun[In](c, "the input", input)
	if a := c.activation; a.values != nil {
		const remedy = " If the input itself is wrong, terminate the run, and start another."
		c.stopIf(lostMemberBug(a, input, in, fmt.Sprintf("the input of workflow %q", a.initial.DefinitionID), remedy))
	}
	return in
}

// decodeCheckpoint decodes the value of cp. It returns a bug if the value does not decode, or if a.values is set and decoding would lose a
// JSON member. A signal may have members that the workflow has never decoded, so a signal is rejected only if cp.Read, the value that the
// run first decoded, would lose a member too.
func decodeCheckpoint[T any](a *activation, cp *checkpoint) (T, error) {
	subject := "the checkpoint " + cp.Name
	if cp.Resolved && a.initial.IsUndoing() { // Rewind refuses a run that is undoing, so name another remedy
		undo := runformat.UndoKind.Call(runformat.ParseCall(cp.Name).Name)
		subject = fmt.Sprintf("undo the action by hand, and resolve %q: its resolved result", undo)
	} else if cp.Resolved {
		subject = fmt.Sprintf("rewind the run to %q, and resolve it again: its resolved result", cp.Name)
	}
	v, err := decodeAs[T](a.Engine, cp.Data)
	if err != nil {
		return v, decodeBug(subject, err)
	}
	if a.values == nil || cp.Kind == runlog.KindSignal && cp.Read.Size() == 0 {
		return v, nil
	}
	key := checkedValue{cp, reflect.TypeFor[T]()}
	_, isOwn := a.values.wholeValues.Load(checkedValue{cp: cp})
	if _, isChecked := a.values.wholeValues.Load(key); isOwn || isChecked {
		return v, nil
	}
	err = lostMemberBug(a, cp.Data, v, subject, "")
	if err != nil && cp.Kind == runlog.KindSignal { // cp.Read alone would not do, because it also has the fields that the payload lacked
		err = lostMemberBug(a, cp.Read, v, subject, "")
	}
	if err == nil {
		a.values.wholeValues.Store(key, true)
	}
	return v, err
}

// checkOpenActions checks the stored input and result of each action that may still be attempted or undone. It returns a bug if such a
// value does not decode, or would lose a member. It does not call the workflow function, so it also works for a run that is undoing its
// actions.
func (a *activation) checkOpenActions() error {
	if a.values == nil || !a.history.HasActions() {
		return nil
	}
	for _, action := range a.actions() {
		def := a.actionsByName[action.Action]
		if def != nil && (action.State == runformat.ActionOpen || action.State == runformat.ActionUndoing) {
			record := a.history.Get(runformat.ActionKind.Call(action.Step))
			if err := def.checkValues(a, record, a.history.Get(a.initial.currentCall(record.Name))); err != nil {
				return err
			}
		}
	}
	return nil
}

func checkActionValues[In, Out any](a *activation, record, result *checkpoint) (err error) {
	defer func() {
		if p := recover(); p != nil { // no branch is active, so a panic in a decoder would count as a crash of the run
			err = bugf("the action of %q cannot decode its values: panic: %v", record.Name, p)
		}
	}()
	if _, err = decodeCheckpoint[In](a, record); err == nil && result != nil {
		_, err = decodeCheckpoint[Out](a, result)
	}
	return err
}

// lostMemberBug returns a bug if decoded lacks a member of stored. The error omits the member's value, which Config.Codec may encrypt.
func lostMemberBug[T any](a *activation, stored payload, decoded T, subject, remedy string) error {
	path, isLost, err := findLostMember(a, stored, decoded)
	if err != nil {
		return bugf("%s %v", subject, err)
	}
	if !isLost {
		return nil
	}
	return bugf("%s has the member %q, which the type %v would lose\n"+
		"If the field was renamed or removed, restore it under that name until its runs have finished. Other runs may have stored a new "+
		"name, so keep that field too, and use the one that is set. "+
		"If this is an older engine in a rolling deploy, a newer one continues the run.%s", subject, path, reflect.TypeFor[T](), remedy)
}

// findLostMember returns the path of a member of stored that decoded lacks.
func findLostMember[T any](a *activation, stored payload, decoded T) (path string, isLost bool, _ error) {
	before, after, err := a.toComparableJSON(unpackPayload(stored), decoded)
	if err != nil {
		return "", false, fmt.Errorf("cannot be encoded again as %v: %w", reflect.TypeFor[T](), err)
	}
	path, isLost = codec.FindLostMember(before, after, reflect.TypeFor[T]())
	if isLost && unpackPayload(stored).JSON != "" { // an older value may be stored without calling the marshalers that have pointer receivers
		if older, err := json.Marshal(decoded); err == nil {
			_, isLost = codec.FindLostMember(before, older, reflect.TypeFor[T]())
		}
	}
	return path, isLost, nil
}

// toComparableJSON returns a stored value and the encoding of its decoded form. after is nil if the value has no members to compare.
func (a *activation) toComparableJSON(stored payload, decoded any) (before, after []byte, err error) {
	if strings.Contains(stored.JSON, "{") {
		after, err = codec.EncodeJSONUnchecked(decoded)
		return []byte(stored.JSON), after, err
	}
	if stored.JSON != "" {
		return nil, nil, nil
	}
	before = a.toGenericJSON(stored)
	if bytes.ContainsRune(before, '{') {
		stored, err = a.encode("value", decoded, nil, math.MaxInt)
		after = a.toGenericJSON(stored)
	}
	return before, after, err
}

// toGenericJSON converts the output of a custom Config.Codec to JSON. It returns nil if the codec cannot decode into an interface.
func (a *activation) toGenericJSON(p payload) (text []byte) {
	defer func() { _ = recover() }() // a codec that supports only certain types may panic on an interface
	var generic any
	if a.decode(p, &generic) == nil {
		text, _ = json.Marshal(generic)
	}
	return text
}
