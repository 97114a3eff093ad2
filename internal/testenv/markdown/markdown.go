// Package markdown writes what programs put into this project's pages.
package markdown

import (
	"fmt"
	"strconv"
	"strings"
)

// Between puts part between the markers of a name.
func Between(text, name, part string) (string, error) {
	begin, end := "<!-- "+name+":begin -->\n", "<!-- "+name+":end -->"
	before, rest, ok := strings.Cut(text, begin)
	_, after, also := strings.Cut(rest, end)
	if !ok || !also {
		return "", fmt.Errorf("has no markers for %s", name)
	}
	return before + begin + part + end + after, nil
}

// Table is one of Markdown; numbers stand on the right.
type Table struct {
	columns []string
	rows    [][]string
	numbers map[int]bool
}

// NewTable begins a table.
func NewTable(columns ...string) *Table { return &Table{columns: columns, numbers: map[int]bool{}} }

// Row adds a row; whole numbers are grouped.
func (t *Table) Row(cells ...any) {
	var row []string
	for i, cell := range cells {
		switch cell := cell.(type) {
		case int64:
			t.numbers[i] = true
			row = append(row, Grouped(cell))
		default:
			row = append(row, fmt.Sprint(cell))
		}
	}
	t.rows = append(t.rows, row)
}

func (t *Table) String() string {
	var b strings.Builder
	line := func(cells []string) { fmt.Fprintf(&b, "| %s |\n", strings.Join(cells, " | ")) }
	line(t.columns)
	rule := make([]string, len(t.columns))
	for i := range rule {
		if rule[i] = "---"; t.numbers[i] {
			rule[i] = "---:"
		}
	}
	line(rule)
	for _, row := range t.rows {
		line(row)
	}
	return b.String()
}

// Grouped writes 1234567 as 1,234,567.
func Grouped(n int64) string {
	text := strconv.FormatInt(n, 10)
	for i := len(text) - 3; i > 0; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}

// Wrapped breaks text into lines of at most so many bytes.
func Wrapped(text string, width int) string {
	var lines []string
	line := ""
	for _, word := range strings.Fields(text) {
		switch {
		case line == "":
			line = word
		case len(line)+1+len(word) > width:
			lines, line = append(lines, line), word
		default:
			line += " " + word
		}
	}
	return strings.Join(append(lines, line), "\n")
}
