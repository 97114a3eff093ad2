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

// newScanner returns a scanner positioned after bracket, or false if text does not start with bracket.
func newScanner(text []byte, bracket byte) (scanner, bool) {
	s := scanner{text: text}
	s.skipSpace()
	ok := s.pos < len(text) && text[s.pos] == bracket
	s.pos++
	return s, ok
}

// member is a name and value in a JSON object. Array items use the same type, without a name.
type member struct {
	name       []byte // the name without quotes or escapes
	quotedName []byte // raw JSON of the name, including quotes
	value      []byte
	// valueMinusUnchangedArrayEnds is the part of value that is checked for data that the Go type cannot represent. It
	// is normally all of value. For an array, this field may leave out unchanged items at both ends.
	valueMinusUnchangedArrayEnds []byte
}

// nextMember returns the next object member, or the next array item if inObject is false. It returns false at
// the end.
//
// similar is an optional, already parsed object. A member that is identical there is skipped faster.
func (s *scanner) nextMember(inObject bool, similar *parsedObject) (m member, ok bool) {
	s.skipSpace()
	if s.text[s.pos] == ',' {
		s.pos++
		s.skipSpace()
	}
	if c := s.text[s.pos]; c == '}' || c == ']' {
		return member{}, false
	}
	if inObject {
		m.quotedName = s.scanValue()
		m.name = unquote(m.quotedName)
		s.skipSpace()
		s.pos++ // the colon
		s.skipSpace()
	}
	if same := similar.findMember(m.name); same != nil && s.nextValueIs(same.value) {
		m.value = s.text[s.pos : s.pos+len(same.value)]
		s.pos += len(same.value)
	} else {
		m.value = s.scanValue()
	}
	m.valueMinusUnchangedArrayEnds = m.value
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

type parsedObject struct {
	members                        []member
	memberSearchStartIndex         int            // index after the last member found; lookups usually come in order
	indexByName, indexByFoldedName map[string]int // built lazily
}

// parseObject returns the members of text, or an empty object if text is not a JSON object. similar is an
// optional, already parsed object: members that are identical in both objects are parsed faster.
func parseObject(text []byte, similar *parsedObject) *parsedObject {
	o := &parsedObject{}
	s, ok := newScanner(text, '{')
	if ok {
		o.members = make([]member, 0, maxItemsForLinearScan)
	}
	for ok {
		var m member
		if m, ok = s.nextMember(true, similar); ok {
			o.members = append(o.members, m)
		}
	}
	return o
}

func isObject(text []byte) bool { _, ok := newScanner(text, '{'); return ok }

func unquote(quoted []byte) []byte {
	if bytes.IndexByte(quoted, '\\') < 0 {
		return quoted[1 : len(quoted)-1]
	}
	var name string
	_ = json.Unmarshal(quoted, &name) // a string taken from valid JSON always decodes
	return []byte(name)
}

// maxItemsForLinearScan is the number of JSON members or patches up to which a simple loop is fast enough.
const maxItemsForLinearScan = 16

func (o *parsedObject) findMember(name []byte) *member {
	if at := o.indexOf(name); at >= 0 {
		return &o.members[at]
	}
	return nil
}

// indexOf returns the index of the member with the given name, or -1.
func (o *parsedObject) indexOf(name []byte) int {
	if o == nil {
		return -1
	}
	if o.memberSearchStartIndex < len(o.members) && bytes.Equal(o.members[o.memberSearchStartIndex].name, name) {
		return o.rememberMemberIndexIfFound(o.memberSearchStartIndex, true)
	}
	if len(o.members) <= maxItemsForLinearScan {
		at := slices.IndexFunc(o.members, func(m member) bool { return bytes.Equal(m.name, name) })
		return o.rememberMemberIndexIfFound(at, at >= 0)
	}
	if o.indexByName == nil {
		o.indexByName = o.buildIndex(func(name string) string { return name })
	}
	at, ok := o.indexByName[string(name)]
	return o.rememberMemberIndexIfFound(at, ok)
}

// indexOfIgnoringCase is like indexOf but ignores case, as encoding/json does if no name matches exactly.
func (o *parsedObject) indexOfIgnoringCase(name []byte) int {
	if o.indexByFoldedName == nil {
		o.indexByFoldedName = o.buildIndex(foldCase)
	}
	at, ok := o.indexByFoldedName[foldCase(string(name))]
	return o.rememberMemberIndexIfFound(at, ok)
}

func (o *parsedObject) rememberMemberIndexIfFound(foundIndex int, found bool) int {
	if !found {
		return -1
	}
	o.memberSearchStartIndex = foundIndex + 1
	return foundIndex
}

func (o *parsedObject) buildIndex(normalize func(string) string) map[string]int {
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
