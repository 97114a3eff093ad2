package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

const shardedRecords = `{"fault":"a","kind":"shard-kill","version":"8.0.23","duration":"10s","injected":2,"acknowledged":7}
{"fault":"a","kind":"shard-kill","version":"7.0.34","duration":"45s","injected":4,"acknowledged":2000}
{"fault":"a","kind":"shard-kill","version":"7.0.34","duration":"45s","shared":true,"injected":4,"acknowledged":1,"lost":1}
{"fault":"b","kind":"chunk-migration","version":"7.0.34","duration":"45s","injected":30,"acknowledged":10}
{"history":"a","kind":"shard-kill","version":"7.0.34","loads":5,"commits":1,"violations":2}
`

func TestShardedRunsHaveATablePerVersion(t *testing.T) {
	t.Parallel()
	without, with := parseReport(t, sampleRecords), parseReport(t, sampleRecords+shardedRecords)
	require.Equal(t, without.summary()+without.faultTable()+without.historyTable(), with.summary()+with.faultTable()+with.historyTable())
	require.Regexp(t, `(?s)^\*\*MongoDB 7.0.34\*\*.*chunk migrations \| 30 \| 10 .*shard kills \| 4 \| 2,001 \| 0 \| 0 \| 1 .*total \|  \| 2,011 `+
		`.*DURATION=45s.*6 loads and commits found 2 violations.*MongoDB 8.0.23.*shard kills \| 2 \| 7 .*DURATION=10s`, with.shardedTables())
}

func TestRunKeepsBlocksWithoutRecords(t *testing.T) {
	t.Parallel()
	generate := newPage(t)
	all := generate(sampleRecords + shardedRecords + flowRecords)
	require.Contains(t, all, "| server kills |")
	require.Contains(t, all, "| shard kills |")
	require.Contains(t, all, "| worker kills |")
	for _, records := range []string{sampleRecords, shardedRecords, flowRecords} {
		require.Equal(t, all, generate(records))
	}
}

// newPage creates a page with empty blocks. generate updates it from records, and returns its text.
func newPage(t *testing.T) (generate func(records string) string) {
	t.Helper()
	dir := t.TempDir()
	page, file := filepath.Join(dir, "page.md"), filepath.Join(dir, "records.jsonl")
	blocks := ""
	for _, name := range []string{"summary", "faults", "histories", "mutants", "sharded", "flow", "reliability"} {
		blocks += "<!-- " + name + ":begin -->\n<!-- " + name + ":end -->\n"
	}
	require.NoError(t, os.WriteFile(page, []byte(blocks), 0o600))
	return func(records string) string {
		require.NoError(t, os.WriteFile(file, []byte(records), 0o600))
		require.NoError(t, run([]string{file}, page, page))
		text, err := os.ReadFile(page)
		require.NoError(t, err)
		return string(text)
	}
}
