package docs_test

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/markdown"
	"github.com/execstore/mongostore/tests/mutation"
)

// The summary in docs/reliability.md must match the table of faults below it, and start with the README's headline.
func TestReliabilitySummaryMatchesTables(t *testing.T) {
	t.Parallel()
	summary := strings.Join(strings.Fields(generatedBlock(t, read(t, "docs/reliability.md"), "summary")), " ")
	faults := generatedBlock(t, read(t, "docs/reliability.md"), "faults")
	var acknowledged int64
	for _, row := range regexp.MustCompile(`(?m)^\|[^|]*\|[^|]*\| ([\d,]+) \|`).FindAllStringSubmatch(faults, -1) {
		n, err := strconv.ParseInt(strings.ReplaceAll(row[1], ",", ""), 10, 64)
		require.NoError(t, err)
		acknowledged += n
	}
	require.Positive(t, acknowledged, "the table of faults has no rows")
	require.Contains(t, summary, " of "+markdown.FormatInt(acknowledged)+" acknowledged operations ")
	headline := strings.Join(strings.Fields(generatedBlock(t, read(t, "README.md"), "reliability")), " ")
	require.NotEmpty(t, headline)
	require.True(t, strings.HasPrefix(summary, headline), "the README says: %s", headline)
}

func TestPublishedCountOfInjectedBugsMatchesTheCode(t *testing.T) {
	t.Parallel()
	rules := mutation.Rules()
	want := fmt.Sprintf("The tests caught %d of %d injected bugs.\n", len(rules), len(rules))
	require.Equal(t, want, generatedBlock(t, read(t, "docs/reliability.md"), "mutants"), "run make test/mutants, and then scripts/faultreport")
}

func TestWorkflowHeadlineMatchesResults(t *testing.T) {
	t.Parallel()
	headline := strings.Join(strings.Fields(generatedBlock(t, read(t, "README.md"), "flow-headline")), " ")
	results := generatedBlock(t, read(t, "docs/reliability.md"), "flow")
	for _, noun := range []string{"runs", "worker kills", "lost replies"} {
		count := regexp.MustCompile(` [\d,]+ ` + noun).FindString(headline)
		require.NotEmpty(t, count, "the README says: %s", headline)
		require.Contains(t, results, count)
	}
}

// generatedBlock returns the text between the begin and end markers of name.
func generatedBlock(t *testing.T, page, name string) string {
	t.Helper()
	_, text, found := strings.Cut(page, "<!-- "+name+":begin -->\n")
	text, _, ended := strings.Cut(text, "<!-- "+name+":end -->")
	require.True(t, found && ended, "no marks for %s", name)
	return text
}
