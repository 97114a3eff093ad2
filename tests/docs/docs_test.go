// Package docs_test checks the documentation against the code: links resolve, make targets exist, and
// the programs on the pages print what the pages say.
package docs_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

const root = "../.."

// pages returns the text of the project's Markdown files, by path.
func pages(t *testing.T) map[string]string {
	t.Helper()
	found := map[string]string{}
	for _, pattern := range []string{"*.md", "docs/*.md", "bench/*.md", "examples/*/*.md"} {
		files, err := filepath.Glob(filepath.Join(root, pattern))
		require.NoError(t, err)
		for _, file := range files {
			name, err := filepath.Rel(root, file)
			require.NoError(t, err)
			found[name] = read(t, name)
		}
	}
	require.Contains(t, found, "README.md")
	return found
}

func read(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, name))
	require.NoError(t, err)
	return string(text)
}

var link = regexp.MustCompile(`\]\(([^)\s]+)\)`)

func TestLinksResolve(t *testing.T) {
	t.Parallel()
	for name, text := range pages(t) {
		for _, m := range link.FindAllStringSubmatch(text, -1) {
			target, anchor, _ := strings.Cut(m[1], "#")
			if strings.Contains(target, "://") {
				continue
			}
			file := name
			if target != "" {
				file = filepath.Join(filepath.Dir(name), target)
			}
			_, err := os.Stat(filepath.Join(root, file))
			require.NoError(t, err, "%s links to %s", name, m[1])
			if anchor != "" {
				require.Contains(t, anchors(read(t, file)), anchor, "%s links to %s", name, m[1])
			}
		}
	}
}

var (
	heading     = regexp.MustCompile(`^#+ (.*)`)
	punctuation = regexp.MustCompile(`[^\p{L}\p{N} -]`)
)

// anchors returns the link anchors of a page's headings.
func anchors(text string) []string {
	var names []string
	for line := range strings.Lines(text) {
		if m := heading.FindStringSubmatch(line); m != nil {
			names = append(names, strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(m[1]), ""), " ", "-"))
		}
	}
	return names
}

var (
	citedMakeTarget = regexp.MustCompile("(?m)(?:`|^)(?:[A-Z_]+=\\S+ )*make ([a-z/-]+)")
	makeTarget      = regexp.MustCompile(`(?m)^([a-z/-]+):`)
)

func TestMakeTargetsExist(t *testing.T) {
	t.Parallel()
	targets := map[string]bool{}
	for _, m := range makeTarget.FindAllStringSubmatch(read(t, "Makefile"), -1) {
		targets[m[1]] = true
	}
	named := 0
	texts := pages(t)
	texts[".ci/run"] = read(t, ".ci/run")
	for name, text := range texts {
		for _, m := range citedMakeTarget.FindAllStringSubmatch(text, -1) {
			require.True(t, targets[m[1]], "%s says make %s", name, m[1])
			named++
		}
	}
	require.Greater(t, named, 5, "the pattern must match the pages")
}

// The topic Dedupe in tests/store demonstrates this limit.
func TestLimitsStateTheDedupeWindow(t *testing.T) {
	t.Parallel()
	require.Contains(t, read(t, "docs/limits.md"), "A duplicate of an older event is handled again.")
}
