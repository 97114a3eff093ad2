package docs_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The summary in docs/reliability.md must match the tables of faults and injected bugs, and start with the README's headline.
func TestReliabilitySummaryMatchesTables(t *testing.T) {
	t.Parallel()
	page := read(t, "docs/reliability.md")
	summary := strings.Join(strings.Fields(generatedBlock(t, page, "summary")), " ")
	rules := strings.Count(generatedBlock(t, read(t, "tests/README.md"), "mutants"), "\n| ") - 1 // minus the separator row
	require.Contains(t, summary, fmt.Sprintf("The tests caught %d of %d injected bugs.", rules, rules))
	total := regexp.MustCompile(`\| total \|  \| ([\d,]+) \|`).FindStringSubmatch(generatedBlock(t, page, "faults"))
	require.NotNil(t, total, "the table of faults has no total")
	require.Contains(t, summary, " of "+total[1]+" acknowledged operations ")
	headline := strings.Join(strings.Fields(generatedBlock(t, read(t, "README.md"), "reliability")), " ")
	require.NotEmpty(t, headline)
	require.True(t, strings.HasPrefix(summary, headline), "the README says: %s", headline)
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
