package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const flowRecords = `{"flow":"replica set","server":"7.0.34","failed":false,"runs":10000,"worker_kills":70,"pauses":25,` +
	`"server_kills":5,"lost_replies":900,"steps":46000,"transactions":10000,"signals":20000,"interrupted_attempts":800,"discarded_results":300,` +
	`"unfinished":0,"dead_letters":0,"wrong_results":0,"wrong_keys":0,"wrong_transactions":0,"wrong_signals":0}` + "\n"

func TestFlowResultsHaveAListPerTopology(t *testing.T) {
	t.Parallel()
	passed := "On a replica set with MongoDB 7.0.34:\n\n" +
		"- **Work:** 10,000 runs, 46,000 steps, 10,000 of them transactional, 20,000 signals.\n" +
		"- **Faults:** 70 worker kills, 25 worker pauses, 5 server kills, 900 lost replies.\n" +
		"- **Effects:** 800 interrupted attempts, 300 discarded results.\n" +
		"- **Violations:** 0 runs not `DONE`, 0 dead letters, 0 calls without exactly one result, " +
		"0 steps without exactly one key of their own, 0\n" +
		"  transactions not applied exactly once, 0 signals not consumed exactly once.\n"
	require.Equal(t, passed, parseReport(t, flowRecords).flowResults())

	failure := strings.NewReplacer("replica set", "sharded cluster", "false", "true", `"wrong_results":0`, `"wrong_results":2`)
	both := parseReport(t, failure.Replace(flowRecords)+flowRecords).flowResults()
	require.Contains(t, both, passed+"\nOn a sharded cluster with MongoDB 7.0.34, **the test failed**:\n")
	require.Contains(t, both, " 2 calls without exactly one result")
}

func TestFlowHeadlineHidesNoViolation(t *testing.T) {
	t.Parallel()
	require.Equal(t, "Workflows were tested with 10,000 runs under 70 worker kills, 25 worker pauses, 5 server kills and 900 lost replies. "+
		"Every run finished, and each of the 46,000 steps stored exactly one result. "+
		"The faults caused 1,100 repeated attempts, which kept their idempotency keys.",
		parseReport(t, flowRecords).flowHeadline())
	for clean, failed := range map[string]string{"false": "true", `"wrong_signals":0`: `"wrong_signals":1`} {
		second := strings.NewReplacer("replica set", "standalone", clean, failed).Replace(flowRecords)
		require.Regexp(t, `20,000 runs .* \*\*The test failed\.\*\*`, parseReport(t, flowRecords+second).flowHeadline())
	}
}

func TestFlowRecordNeedsEveryCount(t *testing.T) {
	t.Parallel()
	renamed := strings.Replace(flowRecords, "wrong_keys", "other", 1)
	require.ErrorContains(t, newReport().read(strings.NewReader(renamed)), `no number "wrong_keys"`)
}
