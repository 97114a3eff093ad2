package jsonmerge

import "bytes"

// Most commits have nothing to preserve, because the same type wrote the stored text. The fast path in this
// file detects that case while decoding as little as possible.

// differsOnlyInScalarKeys reports whether the texts are identical except for the values of typ.ScalarKeys.
func (typ Type) differsOnlyInScalarKeys(text, new []byte) bool {
	storedScan, _ := newScanner(text, '{')
	newScan, _ := newScanner(new, '{')
	for {
		t, more := storedScan.nextMember(true, nil)
		n, moreNew := newScan.nextMember(true, nil)
		switch {
		case !more || !moreNew || !bytes.Equal(t.quotedName, n.quotedName):
			return more == moreNew && !more
		case bytes.Equal(t.value, n.value):
		case !typ.isLosslessScalar(t.quotedName[1:len(t.quotedName)-1], t, n):
			return false
		case bytes.Equal(storedScan.remaining(), newScan.remaining()):
			return true
		}
	}
}

// isLosslessScalar reports whether the member is listed in typ.ScalarKeys and is a scalar in both the stored
// text (t) and the new text (n), so that overwriting the member loses nothing.
func (typ Type) isLosslessScalar(name []byte, t, n member) bool {
	for _, key := range typ.ScalarKeys {
		if key == string(name) {
			return !isObjectOrArray(t.value) && !isObjectOrArray(n.value)
		}
	}
	return false
}

func isObjectOrArray(value []byte) bool { return value[0] == '{' || value[0] == '[' }

// changedMembers returns the members of text that differ or are missing in new. Unless the type has custom
// JSON methods, an array is reduced to the items between its unchanged prefix and suffix.
func (typ Type) changedMembers(text, new *parsedObject) (members []member) {
	for i := range text.members {
		t := &text.members[i]
		n := new.findMember(t.name)
		if n != nil {
			if bytes.Equal(t.value, n.value) || typ.isLosslessScalar(t.name, *t, *n) {
				continue
			}
			if !typ.CustomJSON && t.value[0] == '[' && n.value[0] == '[' {
				if t.partToRoundTrip = trimCommonItems(t.value, n.value); string(t.partToRoundTrip) == "[]" {
					continue // the new array has all the stored items
				}
			}
		}
		members = append(members, *t)
	}
	return members
}

// trimCommonItems returns array a without the items that it shares with b at either end.
func trimCommonItems(a, b []byte) []byte {
	as, bs := splitArray(a), splitArray(b)
	for len(as) > 0 && len(bs) > 0 && bytes.Equal(as[0], bs[0]) {
		as, bs = as[1:], bs[1:]
	}
	for len(as) > 0 && len(bs) > 0 && bytes.Equal(as[len(as)-1], bs[len(bs)-1]) {
		as, bs = as[:len(as)-1], bs[:len(bs)-1]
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
		dst = appendMember(dst, m.quotedName, m.partToRoundTrip)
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

// containsMembers reports whether o contains all the members byte for byte. Members that survive decoding and
// encoding unchanged hold no data that is unknown to the Go type.
func (o *parsedObject) containsMembers(members []member) bool {
	for _, m := range members {
		if same := o.findMember(m.name); same == nil || !bytes.Equal(same.quotedName, m.quotedName) || !bytes.Equal(same.value, m.partToRoundTrip) {
			return false
		}
	}
	return true
}
