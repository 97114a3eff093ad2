package main

import (
	"bytes"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/flow"
)

func atMillis(ms int) time.Time { return time.Unix(1e9, 0).Add(time.Duration(ms) * time.Millisecond) }

// draftCall returns a call of the model, with its times in milliseconds. The process "killed" dies at 500.
func draftCall(key, caller string, queuedAt, received, ended int) call {
	return call{
		effect: effect{"draft", key}, key: key, caller: caller,
		queuedAt: atMillis(queuedAt), received: atMillis(received), ended: atMillis(ended),
	}
}

func classified(calls []call) []modelCall {
	return classifyModelCalls(&finalState{calls: calls, lease: time.Second, killedAt: map[string]time.Time{"killed": atMillis(500)}})
}

func requireCheck(t *testing.T, c harness.Check, passes bool, want string) {
	t.Helper()
	var out bytes.Buffer
	require.Equal(t, passes, harness.PrintChecks(&out, []harness.Check{c}), "%s", &out)
	require.Contains(t, out.String(), want)
}

func TestConcurrencyCheck(t *testing.T) {
	t.Parallel()
	c := draftCall
	search := call{effect: effect{"search", "q"}, received: atMillis(0), ended: atMillis(900)}
	for name, tt := range map[string]struct {
		calls  []call
		passes bool
		want   string
	}{
		"InTurn":        {[]call{c("a", "1", 0, 10, 20), c("b", "1", 0, 20, 30)}, true, "1 model calls at once (quota 1), apart from 0"},
		"OtherTool":     {[]call{search, c("a", "1", 0, 10, 20)}, true, "at most 1 "},
		"Overlap":       {[]call{c("a", "1", 0, 10, 21), c("b", "2", 0, 20, 30)}, false, "exceeded by 1"},
		"KilledCounts":  {[]call{c("a", "killed", 0, 10, 900), c("b", "2", 0, 600, 700)}, false, "exceeded by 1"},
		"OutlivesLease": {[]call{c("a", "killed", 0, 10, 5000), c("a", "2", 0, 2500, 3000), c("b", "2", 0, 3100, 3200)}, true, "apart from 1"},
		"RepeatCounts":  {[]call{c("a", "killed", 0, 10, 900), c("a", "2", 0, 2500, 3000), c("b", "2", 0, 2600, 2700)}, false, "apart from 0"},
		"LateKilled":    {[]call{c("a", "2", 0, 2500, 2600), c("b", "2", 0, 2700, 3000), c("a", "killed", 0, 2800, 2900)}, true, "apart from 1"},
		"LateStalled":   {[]call{c("a", "2", 0, 2500, 2600), c("b", "2", 0, 2700, 3000), c("a", "1", 0, 2800, 2900)}, true, "apart from 1"},
		"RepeatInLease": {[]call{c("a", "1", 0, 10, 900), c("a", "2", 0, 800, 1000)}, false, "exceeded by 1"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			requireCheck(t, checkConcurrency(classified(tt.calls), 1), tt.passes, tt.want)
		})
	}
}

func TestRateCheck(t *testing.T) {
	t.Parallel()
	c := draftCall
	input := call{effect: effect{"summarize", "q"}, key: "input", received: atMillis(-9000), ended: atMillis(0)}
	neverQueued := call{effect: effect{"draft", input.result()}, key: "b", received: atMillis(20), ended: atMillis(30)}
	for name, tt := range map[string]struct {
		calls  []call
		passes bool
		want   string
	}{
		"NextPeriod":  {[]call{c("a", "1", 10, 10, 20), c("b", "1", 3000, 3010, 3020)}, true, "for all tenants in any 3s (quota 500)\n"},
		"SamePeriod":  {[]call{c("a", "1", 10, 10, 20), c("b", "1", 3000, 3009, 3020)}, false, "exceeded by a whole call"},
		"NeverQueued": {[]call{input, c("a", "1", 5, 10, 20), neverQueued}, false, "exceeded by a whole call"},
		"Delayed":     {[]call{c("a", "1", 0, 2900, 2950), c("b", "1", 2950, 3010, 3020)}, true, "over the quota may have begun"},
		"AfterKill":   {[]call{c("a", "killed", 0, 10, 20), c("a", "2", 0, 1900, 2000)}, true, "exempt: 1 in the whole demo (1 after a kill, 0"},
		"LostLease":   {[]call{c("a", "1", 0, 10, 20), c("a", "2", 0, 1000, 1100)}, true, "1 after a lost lease), peak with them 500"},
		"BeforeKill":  {[]call{c("a", "killed", 0, 10, 20), c("a", "2", 0, 400, 450)}, false, "exceeded by a whole call"},
		"NewSlot":     {[]call{c("a", "killed", 0, 10, 20), c("a", "2", 2400, 2500, 2600)}, false, "exceeded by a whole call"},
		"OtherStep":   {[]call{c("a", "killed", 0, 10, 20), c("b", "2", 0, 2500, 2600)}, false, "exceeded by a whole call"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			requireCheck(t, checkRate(classified(tt.calls), flow.Quota{Rate: 500, Per: 3 * time.Second}), tt.passes, tt.want)
		})
	}
}

func TestTenantTokensCheck(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		secondRun, rate int
		passes          bool
		want            string
	}{
		"OneTokenLeft": {1, 508, true, "at most 507 tokens plus one call for one tenant in any 3s (quota 508)\n"},
		"NoneLeft":     {1, 507, false, "the rate of tenant-0 was exceeded by a whole call"},
		"OtherTenant":  {maxUsers - 1, 507, true, "at most 0 tokens plus one call"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			calls := []call{draftCall("a", "1", 0, 10, 20), draftCall("b", "1", 0, 30, 40)}
			calls[0].effect = planRun(0).draft
			calls[1].effect = planRun(tt.secondRun).draft
			quota := flow.Quota{Rate: tt.rate, Per: 3 * time.Second}
			requireCheck(t, checkTenantTokens(classified(calls), maxUsers, quota), tt.passes, tt.want)
		})
	}
}

func TestTenantCheck(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		secondRun, secondStart int
		passes                 bool
		want                   string
	}{
		"InTurn":       {1, 310, true, "at most 1 runs of one tenant at once (quota 1)"},
		"BetweenCalls": {1, 250, false, "tenant-0 had 2 runs at once"},
		"OtherTenant":  {maxUsers - 1, 0, true, "at most 1 runs"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := &finalState{results: make([]string, maxUsers)}
			for run, start := range map[int]int{0: 0, tt.secondRun: tt.secondStart} {
				for i, e := range planRun(run).effects {
					s.calls = append(s.calls, call{effect: e, received: atMillis(start + 100*i), ended: atMillis(start + 100*i + 10)})
				}
			}
			requireCheck(t, checkTenants(s, 1), tt.passes, tt.want)
		})
	}
}
