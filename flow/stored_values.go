package flow

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"reflect"
	"strings"

	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file blocks a run if decoding a stored value would lose a JSON member, as after a deploy has renamed a field.

// decodeInput decodes the run's input, or blocks the run.
func decodeInput[In any](c *Context, input payload) In {
	in := decodeOrBlockRun[In](c, "the input", input)
	a := c.activation
	if a.check.reached == nil { // otherwise the dry run has checked the input
		const remedy = " If the input itself is wrong, terminate the run, and start another."
		subject := fmt.Sprintf("the input of workflow %q", a.initial.DefinitionID)
		c.stopIf(a.deferIfDifference(lostMemberBug(a, input, in, runformat.InputCall, subject, remedy)))
	}
	return in
}

// mustCheckValue reports whether the named checkpoint's value may lose a member. It cannot if the dry run has checked it, or if this
// activation has encoded it. The dry run may stop before an exception of a rewind or an accepted call, and a child's result may arrive
// after it.
func (a *activation) mustCheckValue(name string) bool {
	r := a.initial
	mayStopEarly := len(r.CurrentExceptions().Unreached) > 0 || len(r.CurrentAccepted().All) > 0
	return !a.check.reached.has(name) && (a.isDryRun() || r.IsUndoing() || isChildResult(name) || mayStopEarly)
}

// decodeCheckpoint decodes the value of cp. It returns a bug if the value does not decode, or would lose a JSON member. A signal may have
// members that the workflow has never decoded, so it is rejected only if cp.Read, the value that the run first decoded, would lose one too.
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
	if !a.mustCheckValue(cp.Name) || cp.Kind == runlog.KindSignal && cp.Read.Size() == 0 {
		return v, nil
	}
	var remedy string
	if cp.Kind == runlog.KindAction { // the function no longer sets that field, so it would pass another input
		remedy = " At each call with that type, also pass the stored input: if old, ok := action.StoredInput(c, name); ok { in = old }"
	}
	err = lostMemberBug(a, cp.Data, v, cp.Name, subject, remedy)
	if err != nil && cp.Kind == runlog.KindSignal { // cp.Read alone would not do, because it also has the fields that the payload lacked
		err = lostMemberBug(a, cp.Read, v, cp.Name, subject, "")
	}
	return v, a.deferIfDifference(err)
}

// checkOpenActions checks the stored input and result of each action that may still be attempted or undone. It returns a bug if such a
// value does not decode, or would lose a member. It does not call the workflow function, so it also works for a run that is undoing its
// actions.
func (a *activation) checkOpenActions() error {
	if !a.history.HasActions() || a.check.reached != nil { // the dry run has checked them
		return nil
	}
	var bugs []error
	for _, action := range a.actions() {
		def := a.actionsByName[action.Action]
		if def != nil && (action.State == runformat.ActionOpen || action.State == runformat.ActionUndoing) {
			record := a.history.Get(runformat.ActionKind.Call(action.Step))
			err := def.checkValues(a, record, a.history.Get(a.initial.currentCall(record.Name)))
			if len(differencesOf(err)) > 0 {
				bugs = append(bugs, err)
			} else if err != nil {
				return joinDifferences(bugs, err)
			}
		}
	}
	return joinDifferences(bugs, nil)
}

func checkActionValues[In, Out any](a *activation, record, result *checkpoint) (err error) {
	defer func() {
		if p := recover(); p != nil { // no branch is active, so a panic in a decoder would count as a crash of the run
			err = bugf("the action of %q cannot decode its values: panic: %v", record.Name, p)
		}
	}()
	_, inErr := decodeCheckpoint[In](a, record)
	if result == nil || inErr != nil && len(differencesOf(inErr)) == 0 {
		return inErr
	}
	_, err = decodeCheckpoint[Out](a, result)
	if inErr != nil {
		return joinDifferences([]error{inErr}, err)
	}
	return err
}

// lostMemberBug returns a bug if decoded lacks a member of stored, the value of the named call, and that loss is not accepted. The error
// omits the member's value, which Config.Codec may encrypt.
func lostMemberBug[T any](a *activation, stored payload, decoded T, call, subject, remedy string) error {
	paths, err := findLostMembers(a, stored, decoded)
	if err != nil {
		return bugf("%s %v", subject, err)
	}
	var lost []difference
	for _, path := range paths {
		if d := (difference{Call: call, Member: cmp.Or(path, `""`)}); !a.initial.HasAccepted(d) { // JSON allows an empty name
			lost = append(lost, d)
		}
	}
	if len(lost) == 0 {
		return nil
	}
	return withDifferences(bugf("%s has the member %q, which the type %v would lose\n"+
		"Keep a field with that JSON name until these runs have finished, and use it if it is set.%s",
		subject, lost[0].Member, reflect.TypeFor[T](), remedy), lost...)
}

// findLostMembers returns the paths of the members of stored that decoded lacks.
func findLostMembers[T any](a *activation, stored payload, decoded T) ([]string, error) {
	before, after, err := a.toComparableJSON(unpackPayload(stored), decoded)
	if err != nil {
		return nil, fmt.Errorf("cannot be encoded again as %v: %w", reflect.TypeFor[T](), err)
	}
	paths := codec.FindLostMembers(before, after, reflect.TypeFor[T]())
	// An older value may be stored without calling the marshalers that have pointer receivers.
	if len(paths) > 0 && unpackPayload(stored).JSON != "" {
		if older, err := json.Marshal(decoded); err == nil && len(codec.FindLostMembers(before, older, reflect.TypeFor[T]())) == 0 {
			return nil, nil
		}
	}
	return paths, nil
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
