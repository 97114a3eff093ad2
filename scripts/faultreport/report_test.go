package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const sampleRecords = `{"fault":"kill","kind":"server-kill","duration":"10s","injected":20,"acknowledged":1500,"unknown":3,"resolved":3}

{"fault":"kill with histories","kind":"server-kill","duration":"10s","injected":20,"acknowledged":1000,"unknown":1,"resolved":1,"lost":1}
{"fault":"step-down","kind":"failover","duration":"10s","store":"executions","injected":4,"acknowledged":5}
{"fault":"step-down","kind":"failover","duration":"10s","store":"outbox","shared":true,"injected":4,"acknowledged":2,"doubled":2}
{"fault":"proxy","kind":"network","duration":"10s","injected":1200,"lost_replies":300,"acknowledged":10,"reordered":3}
{"fault":"pool","kind":"small-pool","duration":"1m0s","injected":7865,"acknowledged":100,"wrong":4}
{"history":"kill","kind":"server-kill","loads":10,"commits":20,"stale":2}
{"history":"another kill","kind":"server-kill","loads":5,"commits":1,"unwritten":3,"violations":4}
`

func parseReport(t *testing.T, records string) *report {
	t.Helper()
	r := newReport()
	require.NoError(t, r.read(strings.NewReader(records)))
	return r
}

func TestRecordsAreSummedByKind(t *testing.T) {
	t.Parallel()
	r := parseReport(t, sampleRecords)
	table := r.faultTable()
	require.Contains(t, table, "| kind | faults |")
	require.Contains(t, table, "| server kills | 40 | 2,500 | 4 | **1 lost** |\n")
	require.Contains(t, table, "| network faults | 1,200 (300 lost replies) | 10 | 0 | **3 out of order** |\n")
	require.Contains(t, table, "`DURATION=10s` and `DURATION=1m0s`")
	require.NotContains(t, table, "full disks", "this kind has no records")
	require.Equal(t, "The store and the outbox were tested under injected server crashes, failovers, lost replies and other faults: "+
		"3 of 2,617 acknowledged operations were lost or applied twice, and **other checks failed**. "+
		"Linearizability checks of 36 loads and commits found 4 violations. They allowed 2 stale loads and 3 unjournaled loads. ",
		strings.ReplaceAll(r.summary(), "\n", " "))
}

const cleanRecord = `{"fault":"a","kind":"failover","duration":"10s","injected":2,"acknowledged":1200,"unknown":5,"resolved":5}` + "\n"

func TestFaultTableWithoutViolations(t *testing.T) {
	t.Parallel()
	require.Equal(t, `| kind | faults | acknowledged operations | unknown outcomes | violations |
| --- | ---: | ---: | ---: | ---: |
| failovers | 2 | 1,200 | 5 | 0 |

`+"Measured with `DURATION=10s`. All unknown outcomes were resolved.\n", parseReport(t, cleanRecord).faultTable())
}

func TestFaultTableShowsUnresolvedOutcomes(t *testing.T) {
	t.Parallel()
	table := parseReport(t, cleanRecord+`{"fault":"b","kind":"failover","unknown":2,"resolved":1}`).faultTable()
	require.Contains(t, table, "| failovers | 2 | 1,200 | 7 (**6 resolved**) | 0 |\n")
	require.Contains(t, table, "**Some unknown outcomes were not resolved.**")
}

func TestFaultTableNamesEachKindOfViolation(t *testing.T) {
	t.Parallel()
	table := parseReport(t, `{"fault":"a","kind":"failover","lost":1,"doubled":2,"reordered":3,"wrong":4}`).faultTable()
	require.Contains(t, table, "| **1 lost, 2 applied twice, 3 out of order, 4 wrong results** |\n")
}

func TestFaultSharedByWorkloadsIsCountedOnce(t *testing.T) {
	t.Parallel()
	require.Contains(t, parseReport(t, sampleRecords).faultTable(), "| failovers | 4 | 7 | 0 | **2 applied twice** |\n")
}

func TestPoolWaitsAreNotFaults(t *testing.T) {
	t.Parallel()
	r := parseReport(t, sampleRecords)
	require.Contains(t, r.faultTable(), "| small connection pool |  | 100 | 0 | **4 wrong results** |\n")
	require.NotContains(t, r.faultTable()+r.summary(), "7,865")
}

func TestHeadlineOmitsFaultsThatWereNotCounted(t *testing.T) {
	t.Parallel()
	network := `{"fault":"b","kind":"network","injected":9}`
	require.Equal(t, "The store and the outbox were tested under injected failovers and other faults: "+
		"0 of 1,200 acknowledged operations were lost or applied twice.",
		parseReport(t, cleanRecord+network).headline())
	require.Contains(t, parseReport(t, network).headline(), "under injected faults: 0 of 0 ")
}

func TestHeadlineHidesNoViolation(t *testing.T) {
	t.Parallel()
	for _, violation := range []string{
		`{"fault":"b","kind":"failover","reordered":1}`,
		`{"fault":"b","kind":"failover","wrong":1}`,
		`{"history":"b","kind":"failover","violations":1}`,
		`{"process_kills":1,"failed":true}`,
	} {
		require.Contains(t, parseReport(t, cleanRecord+violation).headline(), "**other checks failed**", violation)
	}
}

func TestProcessKillsAreReportedSeparately(t *testing.T) {
	t.Parallel()
	kills := `{"process_kills":8,"deliveries":1600}` + "\n" + `{"process_kills":3,"deliveries":40}` + "\n"
	without, with := parseReport(t, sampleRecords), parseReport(t, sampleRecords+kills)
	require.Equal(t, without.faultTable(), with.faultTable())
	require.Equal(t, without.headline(), with.headline())
	require.NotContains(t, without.summary(), "Separate")
	require.Contains(t, strings.ReplaceAll(with.summary(), "\n", " "),
		" Separate tests killed 11 worker processes during 1,640 deliveries; no event was lost or reordered. ")
	require.Contains(t, parseReport(t, `{"process_kills":1,"failed":true}`+"\n"+kills).processKills(), "**a test failed**")
}

func TestRunReplacesOnlyGeneratedBlocks(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	read := func(path string) string {
		text, err := os.ReadFile(path)
		require.NoError(t, err)
		return string(text)
	}
	staleBlock := func(name string) string {
		return "<!-- " + name + ":begin -->\nSTALE\n<!-- " + name + ":end -->\nbetween\n"
	}
	records := []string{write("faults.jsonl", sampleRecords+strings.Join(caughtLines(), ""))}
	out := pages{
		results: write("reliability.md", staleBlock("summary")+staleBlock("faults")+staleBlock("mutants")),
		readme:  write("README.md", "nothing"),
	}
	require.ErrorContains(t, run(records, out), "no markers for reliability")
	write("README.md", "a\n<!-- reliability:begin -->\n<!-- reliability:end -->\nb\n")
	require.NoError(t, run(records, out))
	require.NoError(t, run(records, out), "a second run must be a no-op")

	require.Equal(t, 3, strings.Count(read(out.results), "between\n"))
	require.NotContains(t, read(out.results), "STALE")
	require.Regexp(t, `^a\n<!-- reliability:begin -->\nThe store and the outbox [^.]*\.\n<!-- reliability:end -->\nb\n$`, read(out.readme))
}

func TestReadRejectsInvalidRecords(t *testing.T) {
	t.Parallel()
	require.ErrorContains(t, newReport().read(strings.NewReader("\n{}\n")), "line 2")
	require.ErrorContains(t, newReport().read(strings.NewReader("no json\n")), "line 1")
	require.ErrorContains(t, newReport().read(strings.NewReader(`{"fault":"kill"}`)), `unknown fault kind ""`)
	require.ErrorContains(t, newReport().read(strings.NewReader(`{"history":"kill","kind":"typo"}`)), `unknown fault kind "typo"`)
}
