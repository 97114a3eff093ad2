package jsonmerge

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"
	"unicode"
)

// scanner reads the members of an object, or the items of an array. It relies on valid
// JSON, and copies nothing.
type scanner struct {
	text []byte
	at   int
}

// open begins behind the bracket; false: text is something else.
func open(text []byte, bracket byte) (scanner, bool) {
	s := scanner{text: text}
	s.space()
	is := s.at < len(text) && text[s.at] == bracket
	s.at++
	return s, is
}

// member is one of an object's, or an item without a key.
type member struct {
	name  []byte // unescaped
	key   []byte // as it stands, with quotes
	value []byte
	part  []byte // of the value, that is compared with what the program makes of it
}

// next gives the next member; false: there is none. One that like has in the same bytes is
// not read again; like may be nil.
func (s *scanner) next(keyed bool, like *object) (m member, ok bool) {
	s.space()
	if s.text[s.at] == ',' {
		s.at++
		s.space()
	}
	if c := s.text[s.at]; c == '}' || c == ']' {
		return member{}, false
	}
	if keyed {
		m.key = s.value()
		m.name = unescaped(m.key)
		s.space()
		s.at++ // the colon
		s.space()
	}
	if same := like.find(m.name); same != nil && s.begins(same.value) {
		m.value = s.text[s.at : s.at+len(same.value)]
		s.at += len(same.value)
	} else {
		m.value = s.value()
	}
	m.part = m.value
	return m, true
}

// begins is whether the next value is this one.
func (s *scanner) begins(value []byte) bool {
	rest := s.rest()
	return bytes.HasPrefix(rest, value) && len(rest) > len(value) && endsPlain(rest[len(value)])
}

// rest is what next has not read.
func (s *scanner) rest() []byte { return s.text[s.at:] }

func (s *scanner) space() {
	for s.at < len(s.text) && s.text[s.at] <= ' ' {
		s.at++
	}
}

func (s *scanner) value() []byte {
	start := s.at
	switch s.text[s.at] {
	case '"':
		s.quoted()
	case '{', '[':
		s.nested()
	default:
		for s.at < len(s.text) && !endsPlain(s.text[s.at]) {
			s.at++
		}
	}
	return s.text[start:s.at:s.at]
}

func endsPlain(c byte) bool { return c <= ' ' || c == ',' || c == '}' || c == ']' }

func (s *scanner) nested() {
	for depth := 0; ; {
		switch s.text[s.at] {
		case '"':
			s.quoted()
			continue
		case '{', '[':
			depth++
		case '}', ']':
			depth--
		}
		s.at++
		if depth == 0 {
			return
		}
	}
}

func (s *scanner) quoted() {
	for {
		s.at += 1 + bytes.IndexByte(s.text[s.at+1:], '"')
		escapes := 0
		for s.text[s.at-1-escapes] == '\\' {
			escapes++
		}
		if escapes%2 == 0 {
			s.at++
			return
		}
	}
}

// object has the members of a JSON object, in order.
type object struct {
	members       []member
	next          int            // the member behind the last one found: mostly the one to be found next
	exact, folded map[string]int // made once they are needed
}

// parse gives an empty object for what is none. It is quick where like has the same.
func parse(text []byte, like *object) *object {
	o := &object{}
	s, ok := open(text, '{')
	if ok {
		o.members = make([]member, 0, few)
	}
	for ok {
		var m member
		if m, ok = s.next(true, like); ok {
			o.members = append(o.members, m)
		}
	}
	return o
}

func isObject(text []byte) bool { _, is := open(text, '{'); return is }

func unescaped(key []byte) []byte {
	if bytes.IndexByte(key, '\\') < 0 {
		return key[1 : len(key)-1]
	}
	var name string
	_ = json.Unmarshal(key, &name) // a key of valid JSON is a text
	return []byte(name)
}

// few members are found without an index.
const few = 16

// find gives the member of that name; nil: there is none.
func (o *object) find(name []byte) *member {
	if at := o.position(name); at >= 0 {
		return &o.members[at]
	}
	return nil
}

// position returns the index of the member of that name, or -1.
func (o *object) position(name []byte) int {
	if o == nil {
		return -1
	}
	if o.next < len(o.members) && bytes.Equal(o.members[o.next].name, name) {
		return o.found(o.next, true)
	}
	if len(o.members) <= few {
		at := slices.IndexFunc(o.members, func(m member) bool { return bytes.Equal(m.name, name) })
		return o.found(at, at >= 0)
	}
	if o.exact == nil {
		o.exact = o.index(func(name string) string { return name })
	}
	at, ok := o.exact[string(name)]
	return o.found(at, ok)
}

// foldedPosition is position ignoring case, as encoding/json does where no name matches exactly.
func (o *object) foldedPosition(name []byte) int {
	if o.folded == nil {
		o.folded = o.index(fold)
	}
	at, ok := o.folded[fold(string(name))]
	return o.found(at, ok)
}

func (o *object) found(at int, ok bool) int {
	if !ok {
		return -1
	}
	o.next = at + 1
	return at
}

func (o *object) index(by func(string) string) map[string]int {
	index := make(map[string]int, len(o.members))
	for i, m := range o.members {
		index[by(string(m.name))] = i
	}
	return index
}

// fold makes equal what strings.EqualFold calls equal.
func fold(name string) string {
	return strings.Map(func(r rune) rune {
		for {
			next := unicode.SimpleFold(r)
			if next <= r { // the orbit is closed: next is its smallest
				return next
			}
			r = next
		}
	}, name)
}
