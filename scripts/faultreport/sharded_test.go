package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const shardedRecords = `{"fault":"a","kind":"shard-kill","version":"8.0.23","duration":"10s","injected":2,"acknowledged":7}
{"fault":"a","kind":"shard-kill","version":"7.0.34","duration":"45s","injected":4,"acknowledged":2000}
{"fault":"a","kind":"shard-kill","version":"7.0.34","duration":"45s","shared":true,"injected":4,"acknowledged":1,"lost":1}
{"fault":"b","kind":"chunk-migration","version":"7.0.34","duration":"45s","injected":30,"acknowledged":10}
{"history":"a","kind":"shard-kill","version":"7.0.34","loads":5,"commits":1,"violations":2}
`

func TestShardedVersionsShareOneTable(t *testing.T) {
	t.Parallel()
	without, with := parseReport(t, sampleRecords), parseReport(t, sampleRecords+shardedRecords)
	require.Equal(t, without.summary()+without.faultTable(), with.summary()+with.faultTable())
	require.Equal(t, `| MongoDB | kind | faults | acknowledged operations | unknown outcomes | violations |
| --- | --- | ---: | ---: | ---: | ---: |
| 7.0.34 | chunk migrations | 30 | 10 | 0 | 0 |
|  | shard kills | 4 | 2,001 | 0 | **1 lost** |
| 8.0.23 | shard kills | 2 | 7 | 0 | 0 |

All unknown outcomes were resolved.

`+"- 7.0.34 was measured with `DURATION=45s`. Linearizability checks of 6 loads and commits found 2 violations.\n"+
		"- 8.0.23 was measured with `DURATION=10s`. Linearizability checks of 0 loads and commits found 0 violations.\n", with.shardedTable())

	unresolved := `{"fault":"a","kind":"shard-kill","version":"7.0.34","unknown":1}`
	require.Contains(t, parseReport(t, shardedRecords+unresolved).shardedTable(), "**Some unknown outcomes were not resolved.**")
}

func TestRunKeepsBlocksWithoutRecords(t *testing.T) {
	t.Parallel()
	generate := newPage(t)
	all := generate(sampleRecords + shardedRecords + flowRecords)
	require.Contains(t, all, "| server kills |")
	require.Contains(t, all, "| shard kills |")
	require.Contains(t, all, "70 worker kills")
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
	const names = "summary faults mutants sharded flow flow-headline limits hosts hosts-headline reliability"
	for name := range strings.FieldsSeq(names) {
		blocks += "<!-- " + name + ":begin -->\n<!-- " + name + ":end -->\n"
	}
	require.NoError(t, os.WriteFile(page, []byte(blocks), 0o600))
	return func(records string) string {
		require.NoError(t, os.WriteFile(file, []byte(records), 0o600))
		require.NoError(t, run([]string{file}, pages{results: page, readme: page}))
		text, err := os.ReadFile(page)
		require.NoError(t, err)
		return string(text)
	}
}
