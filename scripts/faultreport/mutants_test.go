package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/tests/mutation"
)

func mutantLine(rule string, caught bool) string {
	return fmt.Sprintf(`{"mutant":%q,"test":"TestA","caught":%t,"seconds":1.5}`+"\n", rule, caught)
}

// caughtLines returns a record for each injected bug, which says that the bug was caught.
func caughtLines() []string {
	var lines []string
	for _, rule := range mutation.Rules() {
		lines = append(lines, mutantLine(rule, true))
	}
	return lines
}

func TestMutantCountCoversTheBugsInTheCode(t *testing.T) {
	t.Parallel()
	lines := caughtLines()
	want := fmt.Sprintf("<!-- mutants:begin -->\nThe tests caught %d of %d injected bugs.\n<!-- mutants:end -->", len(lines), len(lines))
	generate := newPage(t)
	require.Contains(t, generate(strings.Join(lines, "")+lines[0]+mutantLine("removed", false)), want)
	require.Contains(t, generate(sampleRecords), want, "a run without mutants keeps the count")
}

func TestMutantMissedInOneRunIsReportedAsMissed(t *testing.T) {
	t.Parallel()
	lines := caughtLines()
	all := strings.Join(lines, "")
	missed := mutantLine(mutation.Edits[0].Rule, false)
	for _, records := range []string{missed + all, all + missed} {
		require.Contains(t, newPage(t)(records), fmt.Sprintf("caught %d of %d injected bugs", len(lines)-1, len(lines)))
	}
}

func TestPartialRunPublishesNoMutantCount(t *testing.T) {
	t.Parallel()
	const published = "<!-- mutants:begin -->\nThe tests caught 2 of 3 injected bugs.\n<!-- mutants:end -->\n"
	page := filepath.Join(t.TempDir(), "page.md")
	require.NoError(t, os.WriteFile(page, []byte(published), 0o600))
	lines := caughtLines()
	for _, partial := range [][]string{lines[:1], lines[1:]} {
		err := parseReport(t, strings.Join(partial, "")).write(pages{results: page})
		require.ErrorContains(t, err, "has no record")
		text, err := os.ReadFile(page)
		require.NoError(t, err)
		require.Equal(t, published, string(text))
	}
}
