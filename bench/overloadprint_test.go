package main

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/execstore/mongostore/bench/internal/overload"
)

func TestOverloadOutputMarksMissedTargets(t *testing.T) {
	t.Parallel()
	backlog, recovery := 30.0, 5.0
	met := &overload.Figures{Backlog: &backlog, Recovery: &recovery}
	missed := &overload.Figures{Errors: 7, Repeats: 1200}
	got := map[string][3]string{}
	for _, line := range overloadLines() {
		got[line.label] = [3]string{line.formatCell(met), line.formatCell(missed), line.target}
	}
	for label, want := range map[string][3]string{
		"time until all work is done":     {"50.0 s", "over 65 s **missed**", "≤ 50 s"},
		"backlog's end to normal latency": {"5 s", "not reached **missed**", "≤ 5 s"},
		"… that returned an error":        {"0", "7", ""},
		"repeated executions":             {"0", "1,200 **missed**", "0"},
	} {
		assert.Equal(t, want, got[label], label)
	}
}
