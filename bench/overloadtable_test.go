package main

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/execstore/mongostore/bench/internal/overload"
)

func TestOverloadTableMarksMissedTargets(t *testing.T) {
	rows := overloadBenchmarks()[0].rows
	assert.Equal(t, "Not measured yet.\n", overloadTable(nil, rows))

	backlog, recovery := 12.5, 5.0
	table := overloadTable([]result{{
		Name:           rows[0].name,
		Overload:       &overload.Figures{Peak: 1000, Throughput: 800, Backlog: &backlog, Recovery: &recovery},
		OverloadBefore: &overload.Figures{Peak: 1000, Throughput: 799, Errors: 7, Repeats: 1200},
	}}, rows)
	for _, line := range []string{
		"|  | relay | … before | target |",
		"| … share of the peak | 80 % | 79 % **missed** | ≥ 80 % |",
		"| overload's end to backlog's end | 12.5 s | over 45 s |  |",
		"| backlog's end to normal latency | 5 s | not reached **missed** | ≤ 5 s |",
		"| … that returned an error | 0 | 7 |  |",
		"| repeated executions | 0 | 1,200 **missed** | 0 |",
	} {
		assert.Contains(t, table, line)
	}
}
