package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const limitsRecords = `{"limits":"replica set of three","failed":false,"runs":10000,"worker_kills":21,"server_kills":3,` +
	`"lost_replies":900,"exceeded_quotas":0,"unfinished":0,"leaked_slots":0,"outlived_leases":12,"repeated_attempts":7}` + "\n"

func TestLimitsResultsHaveParagraphsPerTopology(t *testing.T) {
	t.Parallel()
	passed := "On a replica set of three, the test executed 10,000 runs under 21 worker kills, 3 server kills and 900 lost replies. " +
		"It found 0 exceeded quotas, 0 unfinished runs and 0 slots that were never freed. A limit has two documented exceptions. " +
		"The test did not count 12 attempts against a concurrency limit after their workers had lost the lease on the run. " +
		"Nor did it count 7 attempts against a rate limit, because they repeated an interrupted step."
	generate := newPage(t)
	require.Contains(t, strings.Join(strings.Fields(generate(limitsRecords)), " "), "<!-- limits:begin --> "+passed+" <!-- limits:end -->")

	failure := strings.NewReplacer("replica set of three", "standalone", "false", "true", `"leaked_slots":0`, `"leaked_slots":2`)
	both := strings.Join(strings.Fields(parseReport(t, failure.Replace(limitsRecords)+limitsRecords).limitsResults()), " ")
	require.Contains(t, both, passed+" On a standalone,")
	require.Regexp(t, `2 slots that were never freed\..* \*\*The test failed\.\*\*$`, both)
}

func TestLimitsRecordNeedsEveryCount(t *testing.T) {
	t.Parallel()
	renamed := strings.Replace(limitsRecords, "leaked_slots", "other", 1)
	require.ErrorContains(t, newReport().read(strings.NewReader(renamed)), `no number "leaked_slots"`)
}
