// Package markdown formats the generated blocks of this project's documentation.
package markdown

import (
	"fmt"
	"os"
	"strconv"
	"strings"
)

// WriteBlock replaces the text between <!-- name:begin --> and <!-- name:end --> in a file.
func WriteBlock(path, name, block string) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	begin := "<!-- " + name + ":begin -->\n"
	end := "<!-- " + name + ":end -->"
	before, rest, hasBegin := strings.Cut(string(text), begin)
	_, after, hasEnd := strings.Cut(rest, end)
	if !hasBegin || !hasEnd {
		return fmt.Errorf("%s has no markers for %s", path, name)
	}
	return os.WriteFile(path, []byte(before+begin+block+end+after), 0o644)
}

// Table builds a Markdown table. Columns with int64 cells are right-aligned.
type Table struct {
	columns   []string
	rows      [][]string
	isNumeric map[int]bool // by column index
}

// NewTable returns an empty table with the given column headings.
func NewTable(columns ...string) *Table { return &Table{columns: columns, isNumeric: map[int]bool{}} }

// Row appends a row. Cells of type int64 get thousands separators.
func (t *Table) Row(cells ...any) {
	var row []string
	for i, cell := range cells {
		switch cell := cell.(type) {
		case int64:
			t.isNumeric[i] = true
			row = append(row, FormatInt(cell))
		default:
			row = append(row, fmt.Sprint(cell))
		}
	}
	t.rows = append(t.rows, row)
}

func (t *Table) String() string {
	var b strings.Builder
	writeRow := func(cells []string) { fmt.Fprintf(&b, "| %s |\n", strings.Join(cells, " | ")) }
	writeRow(t.columns)
	delimiters := make([]string, len(t.columns))
	for i := range delimiters {
		delimiters[i] = "---"
		if t.isNumeric[i] {
			delimiters[i] = "---:"
		}
	}
	writeRow(delimiters)
	for _, row := range t.rows {
		writeRow(row)
	}
	return b.String()
}

// FormatInt formats 1234567 as 1,234,567.
func FormatInt(n int64) string {
	text := strconv.FormatInt(n, 10)
	for i := len(text) - 3; i > 0; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}

// Wrap breaks text at spaces into lines of at most width bytes.
func Wrap(text string, width int) string {
	var lines []string
	line := ""
	for _, word := range strings.Fields(text) {
		switch {
		case line == "":
			line = word
		case len(line)+1+len(word) > width:
			lines = append(lines, line)
			line = word
		default:
			line += " " + word
		}
	}
	return strings.Join(append(lines, line), "\n")
}
