package jsonmerge

import "bytes"

// Most commits have no unknown JSON data to preserve, because the same Go type wrote the stored text. The
// fast path in this file detects that case while decoding as little as possible.

// differsOnlyInOverwritableValues reports whether the stored and the new JSON differ only in simple top-level values
// that are known to be safe to overwrite (typ.ScalarKeys).
func (typ Type) differsOnlyInOverwritableValues(stored, new []byte) bool {
	storedScan, _ := newScanner(stored, '{')
	newScan, _ := newScanner(new, '{')
	for {
		storedMember, more := storedScan.nextMember(true, nil)
		newMember, moreNew := newScan.nextMember(true, nil)
		switch {
		case !more || !moreNew || !bytes.Equal(storedMember.quotedName, newMember.quotedName):
			return more == moreNew && !more
		case bytes.Equal(storedMember.value, newMember.value):
		case !typ.isSafeToOverwrite(storedMember.quotedName[1:len(storedMember.quotedName)-1], storedMember, newMember):
			return false
		case bytes.Equal(storedScan.remaining(), newScan.remaining()):
			return true
		}
	}
}

// isSafeToOverwrite reports whether a stored JSON member can be overwritten without losing data that the Go
// struct does not know. That holds for the keys in typ.ScalarKeys, unless a value is an object or an array.
func (typ Type) isSafeToOverwrite(name []byte, storedMember, newMember member) bool {
	for _, key := range typ.ScalarKeys {
		if key == string(name) {
			return !isObjectOrArray(storedMember.value) && !isObjectOrArray(newMember.value)
		}
	}
	return false
}

func isObjectOrArray(value []byte) bool { return value[0] == '{' || value[0] == '[' }

// changedMembers returns the stored JSON members that the new object changes or lacks. Unless typ.CustomJSON is set, it
// also trims the unchanged ends of each stored array (see valueMinusUnchangedArrayEnds), so that Merge decodes less.
func (typ Type) changedMembers(stored, new *parsedObject) (members []member) {
	for i := range stored.members {
		storedMember := &stored.members[i]
		newMember := new.findMember(storedMember.name)
		if newMember != nil {
			if bytes.Equal(storedMember.value, newMember.value) || typ.isSafeToOverwrite(storedMember.name, *storedMember, *newMember) {
				continue
			}
			if !typ.CustomJSON && storedMember.value[0] == '[' && newMember.value[0] == '[' {
				storedMember.valueMinusUnchangedArrayEnds = trimCommonPrefixAndSuffixItems(storedMember.value, newMember.value)
				if string(storedMember.valueMinusUnchangedArrayEnds) == "[]" {
					continue // the new array has all the stored items
				}
			}
		}
		members = append(members, *storedMember)
	}
	return members
}

// trimCommonPrefixAndSuffixItems returns array a without the items that it shares with b at either end.
func trimCommonPrefixAndSuffixItems(a, b []byte) []byte {
	as := splitArray(a)
	bs := splitArray(b)
	for len(as) > 0 && len(bs) > 0 && bytes.Equal(as[0], bs[0]) {
		as = as[1:]
		bs = bs[1:]
	}
	for len(as) > 0 && len(bs) > 0 && bytes.Equal(as[len(as)-1], bs[len(bs)-1]) {
		as = as[:len(as)-1]
		bs = bs[:len(bs)-1]
	}
	return joinArray(as)
}

func splitArray(text []byte) (items [][]byte) {
	s, ok := newScanner(text, '[')
	for ok {
		var m member
		if m, ok = s.nextMember(false, nil); ok {
			items = append(items, m.value)
		}
	}
	return items
}

func joinArray(items [][]byte) []byte {
	return append(append([]byte{'['}, bytes.Join(items, []byte{','})...), ']')
}

func encodeObject(members []member) []byte {
	dst := append(make([]byte, 0, 128), '{')
	for _, m := range members {
		dst = appendMember(dst, m.quotedName, m.valueMinusUnchangedArrayEnds)
	}
	return append(dst, '}')
}

// appendMember appends key and value to the unclosed object in dst, after a comma if needed.
func appendMember(dst, key, value []byte) []byte {
	if dst[len(dst)-1] != '{' {
		dst = append(dst, ',')
	}
	return append(append(append(dst, key...), ':'), value...)
}

// containsMembers reports whether the JSON object has all the given members, byte for byte.
func (o *parsedObject) containsMembers(members []member) bool {
	for _, m := range members {
		if same := o.findMember(m.name); same == nil || !bytes.Equal(same.quotedName, m.quotedName) || !bytes.Equal(same.value, m.valueMinusUnchangedArrayEnds) {
			return false
		}
	}
	return true
}
