package docs_test

import (
	"fmt"
	"regexp"
	"strings"
)

// This file reads Markdown as GitHub does, as far as the checks need it.

// fencedBlock is a code block of a page.
type fencedBlock struct {
	line     int // of the opening fence, from 1
	language string
	code     string
}

var codeFence = regexp.MustCompile("^[ \t>]*(`{3,}|~{3,})[ \t]*([^`\\s]*)[^`]*$")

// splitFences returns a page with empty lines in place of its code blocks, and those blocks.
func splitFences(page string) (prose string, fenced []fencedBlock) {
	lines := strings.Split(page, "\n")
	opening := ""
	for i, line := range lines {
		m := codeFence.FindStringSubmatch(line)
		switch {
		case opening == "" && m == nil:
			continue
		case opening == "":
			opening = m[1]
			fenced = append(fenced, fencedBlock{line: i + 1, language: m[2]})
		case m != nil && m[2] == "" && strings.HasPrefix(m[1], opening):
			opening = ""
		default:
			fenced[len(fenced)-1].code += line + "\n"
		}
		lines[i] = ""
	}
	return strings.Join(lines, "\n"), fenced
}

var (
	htmlComment = regexp.MustCompile(`(?s)<!--.*?-->`)
	codeSpan    = regexp.MustCompile("(?s)``.+?``|`[^`]+`")
)

// keepNewlines returns only the line breaks of text.
func keepNewlines(text string) string { return strings.Repeat("\n", strings.Count(text, "\n")) }

// withoutCode removes a page's code and comments, which contain no links. All other text stays on its line.
func withoutCode(page string) string {
	prose, _ := splitFences(page)
	paragraphs := strings.Split(prose, "\n\n")
	for i, paragraph := range paragraphs {
		paragraphs[i] = codeSpan.ReplaceAllStringFunc(paragraph, keepNewlines)
	}
	return htmlComment.ReplaceAllStringFunc(strings.Join(paragraphs, "\n\n"), keepNewlines)
}

var (
	heading    = regexp.MustCompile(`(?m)^ {0,3}#{1,6}[ \t]+(.*?)(?:[ \t]+#+)?[ \t]*$`)
	htmlAnchor = regexp.MustCompile(`<a\s[^>]*?\b(?:id|name)="([^"]+)"`)
	// headingMarkup matches a code span, emphasis, a link's target or an HTML tag. Its groups are the visible text.
	headingMarkup = regexp.MustCompile("`([^`]+)`" + `|\b_([^_]+)_\b|\]\([^)]*\)|<[^>]+>`)
	punctuation   = regexp.MustCompile(`[^\p{L}\p{M}\p{N}_ -]`)
)

// anchors returns the link anchors of a page.
func anchors(page string) map[string]bool {
	prose, _ := splitFences(page)
	found := map[string]bool{}
	for _, m := range heading.FindAllStringSubmatch(htmlComment.ReplaceAllString(prose, ""), -1) {
		title := strings.ToLower(headingMarkup.ReplaceAllString(m[1], "$1$2"))
		first := strings.ReplaceAll(punctuation.ReplaceAllString(title, ""), " ", "-")
		anchor := first
		for n := 1; found[anchor]; n++ {
			anchor = fmt.Sprintf("%s-%d", first, n)
		}
		found[anchor] = true
	}
	for _, m := range htmlAnchor.FindAllStringSubmatch(withoutCode(page), -1) {
		found[m[1]] = true
	}
	return found
}
