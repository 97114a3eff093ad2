package codec

import (
	"bytes"
	"encoding/json"
	"strings"
)

// maxIndentedLevels keeps indented text in proportion to its source. With json.Indent, 18 kB of nested arrays become 162 MB.
const maxIndentedLevels = 32

// IndentJSON is like json.Indent with two spaces for each level, but writes an object or array inside 32 others on one line. Use it for
// all stored data. ok is false if text is not valid JSON.
func IndentJSON(text []byte, prefix string) (indented string, ok bool) {
	var compact bytes.Buffer
	if json.Compact(&compact, text) != nil {
		return "", false
	}
	trailingSpace := text[len(bytes.TrimRight(text, jsonSpace)):]
	size := len(trailingSpace) // measured first, because a growing buffer would allocate several times as much
	writeIndented(compact.String(), prefix, func(piece string) { size += len(piece) })
	var b strings.Builder
	b.Grow(size)
	writeIndented(compact.String(), prefix, func(piece string) { b.WriteString(piece) })
	b.Write(trailingSpace)
	return b.String(), true
}

// writeIndented calls write with the pieces of the indented form of text, which is valid and compact.
func writeIndented(text, prefix string, write func(string)) {
	margin := "\n" + prefix + strings.Repeat("  ", maxIndentedLevels)
	var written, depth int
	insert := func(at int, space string) {
		if depth <= maxIndentedLevels {
			write(text[written:at])
			write(space)
			written = at
		}
	}
	newline := func(level int) string { return margin[:len(margin)-2*max(maxIndentedLevels-level, 0)] }
	for i := 0; i < len(text); i++ {
		switch text[i] {
		case '"':
			i = indexOfClosingQuote(text, i)
		case '{', '[':
			if text[i+1] == '}' || text[i+1] == ']' {
				i++
				continue
			}
			depth++
			insert(i+1, newline(depth))
		case '}', ']':
			insert(i, newline(depth-1))
			depth--
		case ',':
			insert(i+1, newline(depth))
		case ':':
			insert(i+1, " ")
		}
	}
	write(text[written:])
}

func indexOfClosingQuote(text string, opening int) int {
	i := opening + 1
	for ; text[i] != '"'; i++ {
		if text[i] == '\\' {
			i++
		}
	}
	return i
}
