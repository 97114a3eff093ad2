package jsonmerge

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"
	"unicode"
)

// scanner iterates over the members or items of a valid JSON object or array without copying.
type scanner struct {
	text []byte
	pos  int
}

// newScanner returns a scanner positioned after the opening bracket, or false if text lacks it.
func newScanner(text []byte, bracket byte) (scanner, bool) {
	s := scanner{text: text}
	s.skipSpace()
	ok := s.pos < len(text) && text[s.pos] == bracket
	s.pos++
	return s, ok
}

// member is a name and value in a JSON object. Array items use the same type, without a name or key.
type member struct {
	name    []byte // unescaped
	key     []byte // raw JSON of the name, including quotes
	value   []byte
	checked []byte // the part of value that the fast path round-trips: all of it, or the changed items of an array
}

// next returns the next member, or false at the end. If hint, which may be nil, has a member with the same
// name and bytes, the value is skipped without scanning.
func (s *scanner) next(keyed bool, hint *object) (m member, ok bool) {
	s.skipSpace()
	if s.text[s.pos] == ',' {
		s.pos++
		s.skipSpace()
	}
	if c := s.text[s.pos]; c == '}' || c == ']' {
		return member{}, false
	}
	if keyed {
		m.key = s.scanValue()
		m.name = unquote(m.key)
		s.skipSpace()
		s.pos++ // the colon
		s.skipSpace()
	}
	if same := hint.find(m.name); same != nil && s.nextValueIs(same.value) {
		m.value = s.text[s.pos : s.pos+len(same.value)]
		s.pos += len(same.value)
	} else {
		m.value = s.scanValue()
	}
	m.checked = m.value
	return m, true
}

func (s *scanner) nextValueIs(value []byte) bool {
	rest := s.remaining()
	return bytes.HasPrefix(rest, value) && len(rest) > len(value) && isDelimiter(rest[len(value)])
}

func (s *scanner) remaining() []byte { return s.text[s.pos:] }

func (s *scanner) skipSpace() {
	for s.pos < len(s.text) && s.text[s.pos] <= ' ' {
		s.pos++
	}
}

func (s *scanner) scanValue() []byte {
	start := s.pos
	switch s.text[s.pos] {
	case '"':
		s.skipString()
	case '{', '[':
		s.skipContainer()
	default:
		for s.pos < len(s.text) && !isDelimiter(s.text[s.pos]) {
			s.pos++
		}
	}
	return s.text[start:s.pos:s.pos]
}

func isDelimiter(c byte) bool { return c <= ' ' || c == ',' || c == '}' || c == ']' }

func (s *scanner) skipContainer() {
	for depth := 0; ; {
		switch s.text[s.pos] {
		case '"':
			s.skipString()
			continue
		case '{', '[':
			depth++
		case '}', ']':
			depth--
		}
		s.pos++
		if depth == 0 {
			return
		}
	}
}

func (s *scanner) skipString() {
	for {
		s.pos += 1 + bytes.IndexByte(s.text[s.pos+1:], '"')
		escapes := 0
		for s.text[s.pos-1-escapes] == '\\' {
			escapes++
		}
		if escapes%2 == 0 {
			s.pos++
			return
		}
	}
}

// object holds the members of a JSON object, in order.
type object struct {
	members       []member
	cursor        int            // index after the last member found; lookups usually come in order
	exact, folded map[string]int // member indexes by exact and case-folded name, built lazily
}

// parseObject returns the members of text, or an empty object if text is not a JSON object. Members that are
// identical in hint, which may be nil, are parsed faster.
func parseObject(text []byte, hint *object) *object {
	o := &object{}
	s, ok := newScanner(text, '{')
	if ok {
		o.members = make([]member, 0, smallCount)
	}
	for ok {
		var m member
		if m, ok = s.next(true, hint); ok {
			o.members = append(o.members, m)
		}
	}
	return o
}

func isObject(text []byte) bool { _, ok := newScanner(text, '{'); return ok }

func unquote(key []byte) []byte {
	if bytes.IndexByte(key, '\\') < 0 {
		return key[1 : len(key)-1]
	}
	var name string
	_ = json.Unmarshal(key, &name) // a key in valid JSON is always a valid string
	return []byte(name)
}

// smallCount is the number of members or patches up to which a simple linear method is cheap enough.
const smallCount = 16

// find returns the member with the given name, or nil.
func (o *object) find(name []byte) *member {
	if at := o.indexOf(name); at >= 0 {
		return &o.members[at]
	}
	return nil
}

// indexOf returns the index of the member with the given name, or -1.
func (o *object) indexOf(name []byte) int {
	if o == nil {
		return -1
	}
	if o.cursor < len(o.members) && bytes.Equal(o.members[o.cursor].name, name) {
		return o.recordLookup(o.cursor, true)
	}
	if len(o.members) <= smallCount {
		at := slices.IndexFunc(o.members, func(m member) bool { return bytes.Equal(m.name, name) })
		return o.recordLookup(at, at >= 0)
	}
	if o.exact == nil {
		o.exact = o.buildIndex(func(name string) string { return name })
	}
	at, ok := o.exact[string(name)]
	return o.recordLookup(at, ok)
}

// foldedIndexOf is like indexOf but ignores case, as encoding/json does if no name matches exactly.
func (o *object) foldedIndexOf(name []byte) int {
	if o.folded == nil {
		o.folded = o.buildIndex(foldCase)
	}
	at, ok := o.folded[foldCase(string(name))]
	return o.recordLookup(at, ok)
}

func (o *object) recordLookup(at int, ok bool) int {
	if !ok {
		return -1
	}
	o.cursor = at + 1
	return at
}

func (o *object) buildIndex(normalize func(string) string) map[string]int {
	index := make(map[string]int, len(o.members))
	for i, m := range o.members {
		index[normalize(string(m.name))] = i
	}
	return index
}

// foldCase returns a key that is the same for two names exactly if strings.EqualFold reports them equal.
func foldCase(name string) string {
	return strings.Map(func(r rune) rune {
		for {
			next := unicode.SimpleFold(r)
			if next <= r { // SimpleFold wrapped around, so next is the smallest equivalent rune
				return next
			}
			r = next
		}
	}, name)
}
