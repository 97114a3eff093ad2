package main

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/execstore/mongostore/bench/internal/overload"
)

func TestOverloadOutputMarksMissedTargets(t *testing.T) {
	t.Parallel()
	backlog, recovery := 12.5, 5.0
	met := &overload.Figures{Peak: 1000, Throughput: 800, Backlog: &backlog, Recovery: &recovery}
	missed := &overload.Figures{Peak: 1000, Throughput: 799, Errors: 7, Repeats: 1200}
	got := map[string][3]string{}
	for _, line := range overloadLines() {
		got[line.label] = [3]string{line.formatCell(met), line.formatCell(missed), line.target}
	}
	for label, want := range map[string][3]string{
		"… share of the peak":             {"80 %", "79 % **missed**", "≥ 80 %"},
		"overload's end to backlog's end": {"12.5 s", "over 45 s", ""},
		"backlog's end to normal latency": {"5 s", "not reached **missed**", "≤ 5 s"},
		"… that returned an error":        {"0", "7", ""},
		"repeated executions":             {"0", "1,200 **missed**", "0"},
	} {
		assert.Equal(t, want, got[label], label)
	}
}
