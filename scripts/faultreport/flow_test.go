package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const flowRecords = `{"flow":"replica set","server":"7.0.34","seconds":171.4,"failed":false,"runs":10000,"worker_kills":70,"pauses":25,` +
	`"server_kills":5,"lost_replies":900,"steps":46000,"transactions":10000,"signals":20000,"interrupted_attempts":800,"discarded_results":300,` +
	`"unfinished":0,"dead_letters":0,"wrong_results":0,"wrong_keys":0,"wrong_transactions":0,"wrong_signals":0}` + "\n"

func TestFlowTableHasAColumnPerTopology(t *testing.T) {
	t.Parallel()
	failed := strings.NewReplacer("replica set", "sharded cluster", "false", "true", `"wrong_results":0`, `"wrong_results":2`).Replace(flowRecords)
	table := parseReport(t, failed+flowRecords).flowTable()
	require.Contains(t, table, "|  | replica set, MongoDB 7.0.34 | sharded cluster, MongoDB 7.0.34: **the test failed** |\n")
	require.Contains(t, table, "| runs | 10,000 | 10,000 |\n")
	require.Contains(t, table, "| calls without exactly one result | 0 | 2 |\n")
}

func TestFlowRecordNeedsEveryCount(t *testing.T) {
	t.Parallel()
	renamed := strings.Replace(flowRecords, "wrong_keys", "other", 1)
	require.ErrorContains(t, newReport().read(strings.NewReader(renamed)), `no number "wrong_keys"`)
}
