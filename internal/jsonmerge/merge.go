package jsonmerge

import (
	"bytes"
	"unicode/utf8"
)

// restorableStoredData is a member or value of the stored JSON that the merge may copy into the new JSON.
type restorableStoredData struct {
	patchForNewJSON *patch
	storedNode      *node
	kind            storedDataKind
}

type storedDataKind int

const (
	kindSpelledDifferently        storedDataKind = iota // the same value or name, spelled differently in the stored and new JSON: 1.0 and 1, "ID" and "id"
	kindMemberMissingFromEncoding                       // a stored JSON member that the Go struct does not write
	kindEncodedDifferently                              // a value that the program did not change, but that the Go struct writes as different JSON
	kindUnchangedContainer                              // an unchanged object or array; copying it keeps its stored member order and whitespace
	kindOmittedZero                                     // a stored zero that the new JSON omits; restored if the decoder would otherwise fill in a default
	kindWrittenInOtherForm                              // stored data that is not copied, because the new JSON has it in another form, such as encrypted
	numStoredDataKinds
)

// merger holds the state of one Merge call, including the stored data that may be copied to the result.
type merger struct {
	storedRoundTrip   roundTrip
	restorableData    []*restorableStoredData
	decodeRetryBudget *decodeBudget // limits retries when a JSON excerpt fails to decode and a larger one is tried
}

// mergeSlowPath copies the stored data that the Go type cannot represent into the new JSON.
func (typ Type) mergeSlowPath(storedText, new []byte, fastPathResult roundTrip) []byte {
	storedRoot, newRoot := newTree(storedText), newTree(new)
	stored, ok := typ.roundTripChangedMembers(storedRoot, newRoot, fastPathResult)
	if !ok {
		return new
	}
	m := merger{storedRoundTrip: stored, decodeRetryBudget: newDecodeBudget(stored.inputText)}
	m.findRestorableDataInObject(storedRoot, newTree(stored.reencodedText), newRoot)
	m.excludeDataWrittenInOtherForm(storedRoot)

	var byKind [numStoredDataKinds][]*patch
	for _, c := range m.restorableData {
		if c.kind != kindUnchangedContainer || !c.storedNode.cannotCopyVerbatim {
			byKind[c.kind] = append(byKind[c.kind], c.patchForNewJSON)
		}
	}
	return typ.renderWithZerosOverridingDefaults(newRoot, m.selectSafePatches(newRoot, &byKind), byKind[kindOmittedZero])
}

// roundTripChangedMembers decodes the stored JSON and encodes it again. To save work, it leaves out unchanged
// top-level members if possible. It returns false if decoding or encoding fails.
func (typ Type) roundTripChangedMembers(storedRoot, newRoot *node, fastPathResult roundTrip) (roundTrip, bool) {
	for _, child := range storedRoot.elements() {
		same := newRoot.findMember(child.name)
		child.omitFromDecoding = !typ.CustomJSON && same != nil && (child.equals(same) || typ.isLosslessScalar(child.name, child.member, same.member))
	}
	changed := renderPatchedJSON(storedRoot, nil, false)
	if bytes.Equal(changed, fastPathResult.inputText) {
		return fastPathResult, true
	}
	if r, ok := typ.roundTrip(changed); ok {
		return r, true
	}
	storedRoot.setChildrenOmittedFromDecoding(false)
	return typ.roundTripSkippingUndecodable(storedRoot)
}

func (m *merger) addRestorableData(kind storedDataKind, stored *node, restore *patch) {
	if !utf8.Valid(restore.target.quotedName) || !utf8.Valid(restore.newKey) || !utf8.Valid(restore.newValue) {
		stored.markCannotCopyVerbatim()
		return
	}
	m.restorableData = append(m.restorableData, &restorableStoredData{patchForNewJSON: restore, storedNode: stored, kind: kind})
}

// findRestorableDataInValue records the parts of a stored JSON value that may be copied into the new value.
// reencodedValue is the stored value after decoding and encoding, or nil. If it equals the new value, the
// program changed nothing, so any difference from the stored value comes from the Go type.
func (m *merger) findRestorableDataInValue(storedValue, reencodedValue, newValue *node) {
	if storedValue.equals(newValue) {
		return
	}
	unchanged := reencodedValue.equals(newValue)
	restore := &patch{target: newValue, newValue: storedValue.value}
	switch {
	case storedValue.startsWith('{') && newValue.startsWith('{'), storedValue.startsWith('{') && newValue.isNull() && !unchanged:
		m.findRestorableDataInObject(storedValue, reencodedValue, newValue)
	case storedValue.startsWith('[') && newValue.startsWith('[') && reencodedValue.startsWith('['):
		if !m.findRestorableDataInList(storedValue, reencodedValue, newValue) {
			m.addRestorableData(kindEncodedDifferently, storedValue, restore)
			return
		}
	case !unchanged:
		return
	case storedValue.isNull() || sameScalar(storedValue, newValue):
		m.addRestorableData(kindSpelledDifferently, storedValue, restore)
		return
	default:
		m.addRestorableData(kindEncodedDifferently, storedValue, restore)
		return
	}
	if unchanged {
		m.addRestorableData(kindUnchangedContainer, storedValue, restore)
	}
}

// findRestorableDataInObject is findRestorableDataInValue for JSON objects. If the new JSON omits the object,
// newObject is a JSON null or an empty node that can receive the copied members.
func (m *merger) findRestorableDataInObject(storedObject, reencodedObject, newObject *node) {
	names, count := make([][]byte, len(storedObject.elements())), map[string]int{}
	for i, child := range storedObject.elements() {
		if names[i] = findEncodedName(child, reencodedObject, newObject); names[i] != nil {
			count[string(names[i])]++
		}
	}
	for i, child := range storedObject.elements() {
		switch name := names[i]; {
		case name == nil && !child.omitFromDecoding:
			m.addRestorableData(kindMemberMissingFromEncoding, child, &patch{target: newObject.addPlaceholder(child.quotedName), newValue: child.value})
		case name != nil && count[string(name)] == 1:
			m.findRestorableDataInMember(child, reencodedObject.findMember(name), newObject.findMember(name), newObject)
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

// findRestorableDataInMember compares the stored and the new version of a JSON member that the Go struct writes, and records
// the stored parts that may be copied. newMember is nil if the new JSON omits the member.
func (m *merger) findRestorableDataInMember(storedMember, reencodedMember, newMember, newParent *node) {
	if newMember != nil && !bytes.Equal(storedMember.quotedName, newMember.quotedName) {
		m.addRestorableData(kindSpelledDifferently, storedMember, &patch{target: newMember, newKey: storedMember.quotedName})
	}
	switch {
	case storedMember.omitFromDecoding:
	case newMember != nil:
		m.findRestorableDataInValue(storedMember, reencodedMember, newMember)
	case storedMember.startsWith('{') && !storedMember.equals(reencodedMember):
		// The new JSON omits this object. The program may not have removed it: omitzero omits a struct whose
		// fields are all zero. So try to keep the stored members that the struct has no field for.
		m.findRestorableDataInObject(storedMember, reencodedMember, newParent.addPlaceholder(storedMember.quotedName))
	}
}

// findEncodedName returns the name that the Go struct writes for a stored JSON member. The name may differ in
// case from the stored name. The result is nil if neither newObject nor reencodedObject has the member.
func findEncodedName(storedMember, reencodedObject, newObject *node) []byte {
	for _, find := range []func([]byte) *node{newObject.findMember, reencodedObject.findMember, newObject.findMemberIgnoringCase, reencodedObject.findMemberIgnoringCase} {
		if found := find(storedMember.name); found != nil {
			return found.name
		}
	}
	return nil
}
