package jsonmerge

import "bytes"

// Most commits have nothing to keep, because the same type wrote the stored text. This file finds
// that out by decoding as little as possible.

// sameButPlain is the quick answer for a program that changed plain members alone.
func (typ Type) sameButPlain(text, new []byte) bool {
	was, _ := open(text, '{')
	is, _ := open(new, '{')
	for {
		t, more := was.next(true, nil)
		n, moreNew := is.next(true, nil)
		switch {
		case !more || !moreNew || !bytes.Equal(t.key, n.key):
			return more == moreNew && !more
		case bytes.Equal(t.value, n.value):
		case !typ.plain(t.key[1:len(t.key)-1], t, n):
			return false
		case bytes.Equal(was.rest(), is.rest()):
			return true
		}
	}
}

// plain is whether a member loses nothing by being as in new.
func (typ Type) plain(name []byte, t, n member) bool {
	for _, plain := range typ.Plain {
		if plain == string(name) {
			return !isNested(t.value) && !isNested(n.value)
		}
	}
	return false
}

func isNested(value []byte) bool { return value[0] == '{' || value[0] == '[' }

// doubtful returns the members of text that differ in new. Unless the type needs the whole text,
// an array is reduced to the items between its unchanged ends.
func (typ Type) doubtful(text, new *object) (members []member) {
	for i := range text.members {
		t := &text.members[i]
		n := new.find(t.name)
		if n != nil {
			if bytes.Equal(t.value, n.value) || typ.plain(t.name, *t, *n) {
				continue
			}
			if !typ.Whole && t.value[0] == '[' && n.value[0] == '[' {
				if t.part = trim(t.value, n.value); string(t.part) == "[]" {
					continue // nothing but new items
				}
			}
		}
		members = append(members, *t)
	}
	return members
}

// trim returns array a without the items that it shares with b at either end.
func trim(a, b []byte) []byte {
	as, bs := items(a), items(b)
	for len(as) > 0 && len(bs) > 0 && bytes.Equal(as[0], bs[0]) {
		as, bs = as[1:], bs[1:]
	}
	for len(as) > 0 && len(bs) > 0 && bytes.Equal(as[len(as)-1], bs[len(bs)-1]) {
		as, bs = as[:len(as)-1], bs[:len(bs)-1]
	}
	return array(as)
}

func items(text []byte) (items [][]byte) {
	s, ok := open(text, '[')
	for ok {
		var m member
		if m, ok = s.next(false, nil); ok {
			items = append(items, m.value)
		}
	}
	return items
}

func array(items [][]byte) []byte {
	return append(append([]byte{'['}, bytes.Join(items, []byte{','})...), ']')
}

func encode(members []member) []byte {
	dst := append(make([]byte, 0, 128), '{')
	for _, m := range members {
		dst = appendMember(dst, m.key, m.part)
	}
	return append(dst, '}')
}

// appendMember puts a comma before all but the first.
func appendMember(dst, key, value []byte) []byte {
	if dst[len(dst)-1] != '{' {
		dst = append(dst, ',')
	}
	return append(append(append(dst, key...), ':'), value...)
}

// hasAll is whether the type writes these members as they were: then it hides nothing in them.
func (o *object) hasAll(members []member) bool {
	for _, m := range members {
		if same := o.find(m.name); same == nil || !bytes.Equal(same.key, m.key) || !bytes.Equal(same.value, m.part) {
			return false
		}
	}
	return true
}
