package docs_test

import (
	"go/scanner"
	"go/token"
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Readers copy the samples, and a store without a Logger loses its warnings.
func TestSamplesSetLogger(t *testing.T) {
	t.Parallel()
	checked := map[string]int{}
	for name, text := range repositoryFiles(t) {
		if !strings.Contains(text, ".Config{") {
			continue
		}
		code := sampleCode(name, text)
		checked[name] = len(configLiteral.FindAllString(code, -1))
		for _, line := range configsWithoutLogger(code) {
			t.Errorf("%s:%d: the Config of this sample does not set Logger", name, line)
		}
	}
	for _, name := range []string{"README.md", "example_model_test.go", "examples/shop/worker.go", "outbox/doc.go"} {
		require.Positive(t, checked[name], "the pattern must match %s", name)
	}
}

// sampleCode returns the Go code that a file shows to readers, on its original lines.
func sampleCode(name, text string) string {
	isTest := strings.HasSuffix(name, "_test.go")
	var code strings.Builder
	switch {
	case isPage(name):
		_, fenced := splitFences(text)
		for _, b := range fenced {
			if b.language == "go" {
				code.WriteString(strings.Repeat("\n", b.line-strings.Count(code.String(), "\n")) + b.code)
			}
		}
	case path.Ext(name) != ".go":
	case isTest && strings.HasPrefix(path.Base(name), "example"), !isTest && strings.HasPrefix(name, "examples/"):
		return text
	case !isTest:
		for line := range strings.Lines(text) {
			if sample, is := strings.CutPrefix(line, "//\t"); is {
				code.WriteString(sample)
			} else {
				code.WriteString("\n")
			}
		}
	}
	return code.String()
}

var configLiteral = regexp.MustCompile(`\b(?:mongostore|outbox)\.Config\{`)

// configsWithoutLogger returns the line of each Config literal that has no Logger. The code may be a fragment.
func configsWithoutLogger(code string) []int {
	var lines []int
	for _, at := range configLiteral.FindAllStringIndex(code, -1) {
		if !setsLogger(code[at[1]:]) {
			lines = append(lines, 1+strings.Count(code[:at[0]], "\n"))
		}
	}
	return lines
}

// setsLogger reads the fields of a literal, from after its opening brace.
func setsLogger(fields string) bool {
	var s scanner.Scanner
	s.Init(token.NewFileSet().AddFile("", -1, len(fields)), []byte(fields), nil, 0)
	previous := ""
	for depth := 1; depth > 0; {
		_, kind, text := s.Scan()
		switch {
		case kind == token.EOF:
			return false
		case kind == token.LBRACE:
			depth++
		case kind == token.RBRACE:
			depth--
		case kind == token.COLON && depth == 1 && previous == "Logger":
			_, _, value := s.Scan()
			return value != "nil"
		}
		previous = text
	}
	return false
}

func TestLoggerCheckFindsEachOmission(t *testing.T) {
	t.Parallel()
	const bare = "outbox.Config{}\n"
	for _, c := range []struct {
		name, text string
		want       []int
	}{
		{"README.md", bare + "```go\n" + bare + "```\n\n```go\n\n" + bare + "```\n", []int{3, 8}},
		{"flow/doc.go", "// Text.\n//\n//\t" + bare + bare, []int{3}},
		{"flow/example_test.go", bare, []int{1}},
		{"flow/engine_test.go", bare, nil},
		{"examples/shop/main.go", bare, []int{1}},
		{"examples/shop/demo_test.go", bare, nil},
		{"example_test.go", "mongostore.Config{\nCarry: func() {},\nLogger: slog.Default(),\n}", nil},
		{"example_test.go", "func config() mongostore.Config { return c }", nil},
		{"example_test.go", "mongostore.Config{Logger: nil}", []int{1}},
		{"example_test.go", "mongostore.Config{Clock: clock{Logger: l}}, other{Logger: l}", []int{1}},
		{"example_test.go", "mongostore.Config{Database: \"Logger:\" /* Logger: l */}", []int{1}},
	} {
		require.Equal(t, c.want, configsWithoutLogger(sampleCode(c.name, c.text)), "%s: %s", c.name, c.text)
	}
}
