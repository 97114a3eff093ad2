package pages

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/bench/internal/overload"
)

const repository = "../../.."

var generated = regexp.MustCompile(`(?s)(<!-- [a-z-]+:begin -->\n).*?(<!-- [a-z-]+:end -->)`)

func read(t *testing.T, root, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, name))
	require.NoError(t, err)
	return string(text)
}

func write(t *testing.T, root, name, text string) {
	t.Helper()
	require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(root, name)), 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(root, name), []byte(text), 0o600))
}

// copyRepository copies the files that Write uses. It empties the blocks of the pages under docs/, so that a block
// without a generator shows as a difference.
func copyRepository(t *testing.T) (root string) {
	t.Helper()
	root = t.TempDir()
	for _, name := range []string{readmePage, ownResultsFile, peerResultsFile} {
		write(t, root, name, read(t, repository, name))
	}
	for _, page := range []string{performancePage, benchmarksPage} {
		write(t, root, page, generated.ReplaceAllString(read(t, repository, page), "$1$2"))
	}
	return root
}

func TestPagesMatchCommittedResults(t *testing.T) {
	t.Parallel()
	root := copyRepository(t)
	require.NoError(t, Write(root))
	for _, page := range []string{performancePage, benchmarksPage, readmePage} {
		assert.Equal(t, read(t, root, page), read(t, repository, page), "%s is out of date: run make bench/pages", page)
	}
}

func TestPagesHaveOnlyCurrentFigures(t *testing.T) {
	t.Parallel()
	text := read(t, repository, performancePage) + read(t, repository, benchmarksPage)
	assert.NotRegexp(t, `(?i)target|missed|base revision|before \|`, text)
	assert.Equal(t, 1, strings.Count(text, "Measured on"))
}

func TestBadResultsChangeNoPage(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ file, old, replacement, want string }{
		{ownResultsFile, `"scale/claim"`, `"renamed"`, "no row scale/claim for mongostore"},
		{ownResultsFile, `"overload/bus"`, `"renamed"`, "no row overload/bus for mongostore"},
		{peerResultsFile, `"DBOS":`, `"renamed":`, "no row flow/remote/single for DBOS"},
		{peerResultsFile, `{`, `[`, "results.json: invalid character"},
	} {
		root := copyRepository(t)
		write(t, root, c.file, strings.ReplaceAll(read(t, root, c.file), c.old, c.replacement))
		before := read(t, root, performancePage) + read(t, root, benchmarksPage)
		require.ErrorContains(t, Write(root), c.want)
		assert.Equal(t, before, read(t, root, performancePage)+read(t, root, benchmarksPage))
	}
}

func TestTableChoosesOneUnitPerLine(t *testing.T) {
	t.Parallel()
	of := func(unit string, ours, theirs float64) row {
		values := map[string]float64{mongostore: ours, river: theirs, "base": 5000}
		return row{unit: unit, values: values, ratios: map[string]float64{river: 1.5}}
	}
	r := &results{rows: map[string]row{
		"a": of("µs", 999, 331), "b": of("µs", 331, 1070), "c": of("µs of CPU", 12_300, 125_000),
		"d": of("per second", 4080, 65.4), "e": of("commits/s", 10, 20), "f": of("MiB", 28, 26), "g": of("s", 10.367, 10.506),
	}}
	lines := []line{{"a", "a"}, {"b", "b"}, {"c", "c"}, {"d", "d"}, {"e", "e"}, {"f", "f"}, {"g", "g"}}
	assert.Equal(t, `|  | mongostore | river | DBOS | ratio |
| --- | --- | --- | --- | --- |
| a, µs | 999 | 331 |  | 1.50 |
| b, ms | 0.33 | 1.07 |  | 1.50 |
| c, ms | 12.3 | 125 |  | 1.50 |
| d | 4,080 | 65 |  | 1.50 |
| e | 10 | 20 |  | 1.50 |
| f, MiB | 28 | 26 |  | 1.50 |
| g | 10.37 | 10.51 |  | 1.50 |
`, table{"", []column{{mongostore, mongostore}, {river, river}, {dbos, dbos}}, true, lines}.format(r))
	assert.Empty(t, r.missing)
}

func TestEnvironmentNamesEachVersionOfTheShownRowsOnce(t *testing.T) {
	t.Parallel()
	peers := []string{"Go 1.26", "mongostore aaa", "river 0.5", "DBOS 1.9", "MongoDB 7.0", "PostgreSQL 15"}
	r := &results{rows: map[string]row{
		"peers":  {environments: []environment{{2, peers}}},
		"own":    {environments: []environment{{2, []string{"Go 1.26", "MongoDB 7.0", "mongostore bbb"}}}},
		"hidden": {environments: []environment{{8, []string{"mongostore ccc"}}}},
	}}
	r.find("peers")
	r.find("own")
	assert.Equal(t, "Measured on 2 cores with Go 1.26, MongoDB 7.0, PostgreSQL 15, river 0.5, DBOS 1.9, mongostore aaa and bbb.\n",
		formatEnvironment(r.used))
}

func TestOverloadShowsFailures(t *testing.T) {
	t.Parallel()
	backlog, recovery := 12.5, 6.0
	text := formatOverload(&results{rows: map[string]row{
		"overload/relay": {overload: overload.Figures{Errors: 1200, NotDone: 7, Unfinished: 2}},
		"overload/flow":  {overload: overload.Figures{Backlog: &backlog, Recovery: &recovery}},
		"overload/bus":   {overload: overload.Figures{Backlog: &backlog, Unfinished: 3}},
	}})
	assert.Contains(t, text, "| time until all work is done (40 s at the peak) | over 65 s | 32.5 s | 32.5 s |")
	assert.Contains(t, text, "| further time until latency is normal | not reached | 6 s | over ")
	assert.Contains(t, text, "| failed calls | 1,200 | 0 | 0 |")
	assert.Contains(t, text, "| jobs unfinished at the end | 7 | 0 | 3 |")
}

func TestComparisonsShowTheRowsOfTheirServers(t *testing.T) {
	t.Parallel()
	assert.Equal(t, "members/", MembersPrefix([]string{"river 8.0", "MongoDB 7.0.34"}))
	prefix := MembersPrefix([]string{"Go 1.27", "MongoDB 8.0.23"})
	r := &results{rows: map[string]row{
		"a":          {unit: "µs", values: map[string]float64{mongostore: 130, river: 200}},
		prefix + "a": {unit: "µs", values: map[string]float64{mongostore: 12_000, river: 8000}, ratios: map[string]float64{river: 1.5}},
		prefix + "b": {unit: "%", values: map[string]float64{mongostore: 91.2}},
	}}
	assert.Equal(t, `|  | mongostore | compared with | ratio |
| --- | --- | --- | --- |
| a, ms | 12.0 | PostgreSQL: 8.00 | 1.50 |
| b, % | 91 |  |  |
`, formatComparisons(r, membersOf8Prefix, []comparison{{"a", "a", river, "PostgreSQL"}, {"b", "b", "", ""}}))
	assert.Empty(t, r.missing)
}
