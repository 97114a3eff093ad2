package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const hostsLine = `{"hosts":7,"server":"7.0.34","failed":false,"operations":6000,"orders":2400,"refunds":700,` +
	`"rolled_back":15,"violations":0,"faults":[` +
	`{"name":"primary killed","count":4,"lasted":0.1,"repeated_steps":1,"repeated_handlers":2,` +
	`"recovery":{"plain driver":10.2,"order":12.1,"commit":11}},` +
	`{"name":"worker paused","count":3,"lasted":30.6,"repeated_steps":3,"repeated_handlers":0,` +
	`"recovery":{"plain driver":3,"order":0,"commit":1.5}},` +
	`{"name":"never injected","count":0,"recovery":{}}]}` + "\n"

func TestHostsResultsHaveARowForEachInjectedFault(t *testing.T) {
	t.Parallel()
	page := strings.Join(strings.Fields(newPage(t)(hostsLine)), " ")
	require.Contains(t, page, "<!-- hosts-headline:begin --> Sagas were tested across 7 hosts with default settings: 2,400 orders, "+
		"with 700 refunds, under 7 partitions, kills and other faults. Each order was charged and shipped once, or cost its customer "+
		"nothing. All work had recovered within 13 s after each fault. <!-- hosts-headline:end -->")
	require.Contains(t, page, "On MongoDB 7.0.34, the test found 0 violations in 6,000 operations, which include 2,400 orders "+
		"with 700 refunds. Former primaries rolled back 15 further orders. | fault |")
	require.Contains(t, page, "| primary killed | 4 | 0 | 1 | 2 | 13 | 11 | | worker paused | 3 | 31 | 3 | 0 | 2 | 3 | <!--")
}

func TestHostsResultsHideNoFailure(t *testing.T) {
	t.Parallel()
	page := newPage(t)(strings.Replace(hostsLine, `"failed":false`, `"failed":true`, 1))
	require.Contains(t, strings.Join(strings.Fields(page), " "), "further orders. **The test failed.**")
}

func TestHostsHeadlineHidesNoFailure(t *testing.T) {
	t.Parallel()
	for passed, failed := range map[string]string{`"failed":false`: `"failed":true`, `"violations":0`: `"violations":1`} {
		headline := parseReport(t, strings.Replace(hostsLine, passed, failed, 1)).hosts.headline()
		require.Contains(t, headline, "other faults. **The test failed.**")
	}
}

func TestHostsRecordNeedsTheBaseline(t *testing.T) {
	t.Parallel()
	renamed := strings.Replace(hostsLine, `"plain driver":3`, `"other":3`, 1)
	require.ErrorContains(t, newReport().read(strings.NewReader(renamed)), `no recovery time of "plain driver" after "worker paused"`)
}
