package main

import (
	"fmt"
	"slices"

	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/flow"
)

func runChecks(s *finalState, cfg config) []harness.Check {
	model := classifyModelCalls(s)
	return []harness.Check{
		checkResults(s), checkDigests(s), checkEffects(s), checkKills(s, cfg.kills), checkStreams(s),
		checkTenants(s, cfg.tenantRuns), checkConcurrency(model, cfg.model.Concurrency), checkRate(model, cfg.model),
		checkTenantTokens(model, len(s.results), flow.Quota{Rate: cfg.tenantTokens, Per: cfg.model.Per}),
	}
}

func checkResults(s *finalState) harness.Check {
	c := harness.Check{Summary: fmt.Sprintf("%d runs finished with the right result, each with a sub-agent and an approval or a rejection", len(s.results))}
	for i, got := range s.results {
		if p := planRun(i); got != p.result() {
			c.Failf("%s returned %q, want %q", p.id, got, p.result())
		}
	}
	return c
}

func checkDigests(s *finalState) harness.Check {
	c := harness.Check{Summary: fmt.Sprintf("%d runs of the nightly job finished", len(s.digests))}
	if len(s.digests) == 0 {
		c.Failf("the nightly job never ran")
	}
	for in, got := range s.digests {
		if want := (effect{digestTool, in}).result(); got != want {
			c.Failf("the nightly run of %s returned %q, want %q", in, got, want)
		}
	}
	return c
}

// checkEffects counts by tool and input, not by key. A key that changes between attempts therefore shows as an
// effect that was applied twice, and a key that two steps share as a missing effect.
func checkEffects(s *finalState) harness.Check {
	applied := map[effect]int{}
	total := 0
	for _, call := range s.calls {
		if call.isApplied {
			applied[call.effect]++
			total++
		}
	}
	c := harness.Check{Summary: fmt.Sprintf("%d effects applied once each; %d of %d tool calls were repeats, deduplicated by key", total, len(s.calls)-total, len(s.calls))}
	var expected []effect
	for i := range s.results {
		expected = append(expected, planRun(i).effects...)
	}
	for in := range s.digests {
		expected = append(expected, effect{digestTool, in})
	}
	for _, e := range expected {
		if applied[e] != 1 {
			c.Failf("%s was applied %d times", e.result(), applied[e])
		}
		delete(applied, e)
	}
	for e := range applied {
		c.Failf("%s was applied, but belongs to no run", e.result())
	}
	return c
}

// checkKills shows that the kills have tested the keys.
func checkKills(s *finalState, want int) harness.Check {
	kills := countKills(s.calls)
	c := harness.Check{Summary: pluralize(kills, "kill") + " during a tool call; another process repeated each such call with the same key"}
	if kills == 0 && want > 0 {
		c.Failf("no process was killed")
	}
	for i, killed := range s.calls {
		if killed.isKilled && !slices.ContainsFunc(s.calls[i+1:], func(later call) bool { return later.key == killed.key }) {
			c.Failf("%s was not repeated with the key %q", killed.result(), killed.key)
		}
	}
	return c
}

func countKills(calls []call) (n int) {
	for _, c := range calls {
		if c.isKilled {
			n++
		}
	}
	return n
}

// pluralize returns a count with its noun, such as "1 kill" or "2 kills".
func pluralize(n int, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return fmt.Sprint(n, " ", noun)
}
