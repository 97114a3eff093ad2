package jsonmerge

import (
	"bytes"
	"unicode/utf8"
)

// storedJSONToKeep is a member or value of the stored JSON that the merge may copy into the new JSON.
type storedJSONToKeep struct {
	patchForNewJSON *patch
	storedNode      *node
	kind            storedVsNewJSONDifference
}

type storedVsNewJSONDifference int

const (
	sameMeaningDifferentJSONText   storedVsNewJSONDifference = iota // the same value or name, spelled differently in the stored and new JSON: 1.0 and 1, "ID" and "id"
	storedMemberNotWrittenByStruct                                  // a stored JSON member that the Go struct does not write
	storedValueChangedByReencoding                                  // a value that the program did not change, but that the Go struct writes as different JSON
	storedContainerUnchanged                                        // an unchanged object or array; copying it keeps its stored member order and whitespace
	storedZeroOmittedByStruct                                       // a stored zero that the new JSON omits; restored if the decoder would otherwise fill in a default
	storedDataConvertedByStruct                                     // stored data that is not copied, because the new JSON has it in another form, such as encrypted
	numJSONDifferenceKinds
)

// merger holds the state of one Merge call, including the stored data that may be copied to the result.
type merger struct {
	storedRoundTrip   jsonRoundTripResult
	storedJSONToKeep  []*storedJSONToKeep
	decodeRetryBudget *decodeByteBudget // limits retries when a JSON excerpt fails to decode and a larger one is tried
}

// copyUnknownDataIntoNewJSON copies the stored data that the Go type cannot represent into the new JSON.
func (typ Type) copyUnknownDataIntoNewJSON(storedText, new []byte, fastPathResult jsonRoundTripResult) []byte {
	storedRoot := newTree(storedText)
	newRoot := newTree(new)
	stored, ok := typ.tryReencodeChangedMembers(storedRoot, newRoot, fastPathResult)
	if !ok {
		return new
	}
	m := merger{storedRoundTrip: stored, decodeRetryBudget: newDecodeBudget(stored.inputText)}
	m.recordObjectPartsToKeep(storedRoot, newTree(stored.reencodedText), newRoot)
	m.discardDataThatStructConverts(storedRoot)

	var byKind [numJSONDifferenceKinds][]*patch
	for _, c := range m.storedJSONToKeep {
		if c.kind != storedContainerUnchanged || !c.storedNode.cannotCopyVerbatim {
			byKind[c.kind] = append(byKind[c.kind], c.patchForNewJSON)
		}
	}
	return typ.renderKeepingNeededStoredZeros(newRoot, m.selectSafePatches(newRoot, &byKind), byKind[storedZeroOmittedByStruct])
}

// tryReencodeChangedMembers decodes the stored JSON and encodes it again. To save work, it leaves out unchanged
// top-level members if possible. It returns false if decoding or encoding fails.
func (typ Type) tryReencodeChangedMembers(storedRoot, newRoot *node, reusableReencoding jsonRoundTripResult) (jsonRoundTripResult, bool) {
	for _, child := range storedRoot.elements() {
		same := newRoot.findMember(child.name)
		child.omitFromDecoding = !typ.CustomJSON && same != nil && (child.equals(same) || typ.isSafeToOverwrite(child.name, child.member, same.member))
	}
	changed := renderPatchedJSON(storedRoot, nil, false)
	if bytes.Equal(changed, reusableReencoding.inputText) {
		return reusableReencoding, true
	}
	if r, ok := typ.roundTrip(changed); ok {
		return r, true
	}
	storedRoot.setChildrenOmittedFromDecoding(false)
	return typ.roundTripSkippingUndecodable(storedRoot)
}

func (m *merger) recordStoredJSONToKeep(kind storedVsNewJSONDifference, stored *node, restore *patch) {
	if !utf8.Valid(restore.target.quotedName) || !utf8.Valid(restore.newKey) || !utf8.Valid(restore.newValue) {
		stored.markCannotCopyVerbatim()
		return
	}
	m.storedJSONToKeep = append(m.storedJSONToKeep, &storedJSONToKeep{patchForNewJSON: restore, storedNode: stored, kind: kind})
}

// recordValuePartsToKeep records the parts of a stored JSON value that may be copied into the new value.
// reencodedValue is the stored value after decoding and encoding, or nil. If it equals the new value, the
// program changed nothing, so any difference from the stored value comes from the Go type.
func (m *merger) recordValuePartsToKeep(storedValue, reencodedValue, newValue *node) {
	if storedValue.equals(newValue) {
		return
	}
	unchanged := reencodedValue.equals(newValue)
	restore := &patch{target: newValue, newValue: storedValue.value}
	switch {
	case storedValue.startsWith('{') && newValue.startsWith('{'), storedValue.startsWith('{') && newValue.isNull() && !unchanged:
		m.recordObjectPartsToKeep(storedValue, reencodedValue, newValue)
	case storedValue.startsWith('[') && newValue.startsWith('[') && reencodedValue.startsWith('['):
		if !m.tryRecordListPartsToKeep(storedValue, reencodedValue, newValue) {
			m.recordStoredJSONToKeep(storedValueChangedByReencoding, storedValue, restore)
			return
		}
	case !unchanged:
		return
	case storedValue.isNull() || sameScalar(storedValue, newValue):
		m.recordStoredJSONToKeep(sameMeaningDifferentJSONText, storedValue, restore)
		return
	default:
		m.recordStoredJSONToKeep(storedValueChangedByReencoding, storedValue, restore)
		return
	}
	if unchanged {
		m.recordStoredJSONToKeep(storedContainerUnchanged, storedValue, restore)
	}
}

// recordObjectPartsToKeep is recordValuePartsToKeep for JSON objects. If the new JSON omits the object,
// newObject is a JSON null or an empty node that can receive the copied members.
func (m *merger) recordObjectPartsToKeep(storedObject, reencodedObject, newObject *node) {
	names := make([][]byte, len(storedObject.elements()))
	count := map[string]int{}
	for i, child := range storedObject.elements() {
		names[i] = findNameWrittenByStruct(child, reencodedObject, newObject)
		if names[i] != nil {
			count[string(names[i])]++
		}
	}
	for i, child := range storedObject.elements() {
		switch name := names[i]; {
		case name == nil && !child.omitFromDecoding:
			m.recordStoredJSONToKeep(storedMemberNotWrittenByStruct, child, &patch{target: newObject.addValuelessMemberToPatch(child.quotedName), newValue: child.value})
		case name != nil && count[string(name)] == 1:
			m.recordMemberPartsToKeep(child, reencodedObject.findMember(name), newObject.findMember(name), newObject)
		default: // the member fails to decode, or shares a struct field with another member, as "id" and "ID" do
			storedObject.markCannotCopyVerbatim()
		}
	}
	for _, child := range newObject.elements() {
		if count[string(child.name)] == 0 && !isZeroJSON(child) {
			storedObject.markCannotCopyVerbatim()
		}
	}
}

// recordMemberPartsToKeep compares the stored and the new version of a JSON member that the Go struct writes, and
// records the stored parts that may be copied. newMember is nil if the new JSON omits the member.
func (m *merger) recordMemberPartsToKeep(storedMember, reencodedMember, newMember, newParent *node) {
	if newMember != nil && !bytes.Equal(storedMember.quotedName, newMember.quotedName) {
		m.recordStoredJSONToKeep(sameMeaningDifferentJSONText, storedMember, &patch{target: newMember, newKey: storedMember.quotedName})
	}
	switch {
	case storedMember.omitFromDecoding:
	case newMember != nil:
		m.recordValuePartsToKeep(storedMember, reencodedMember, newMember)
	case storedMember.startsWith('{') && !storedMember.equals(reencodedMember):
		// The new JSON omits this object. The program may not have removed it: omitzero omits a struct whose
		// fields are all zero. So try to keep the stored members that the struct has no field for.
		m.recordObjectPartsToKeep(storedMember, reencodedMember, newParent.addValuelessMemberToPatch(storedMember.quotedName))
	}
}

// findNameWrittenByStruct returns the name that the Go struct writes for a stored JSON member. The name may differ in
// case from the stored name. The result is nil if neither newObject nor reencodedObject has the member.
func findNameWrittenByStruct(storedMember, reencodedObject, newObject *node) []byte {
	for _, find := range []func([]byte) *node{newObject.findMember, reencodedObject.findMember, newObject.findMemberIgnoringCase, reencodedObject.findMemberIgnoringCase} {
		if found := find(storedMember.name); found != nil {
			return found.name
		}
	}
	return nil
}
