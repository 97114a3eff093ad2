package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// limitsCounts are the numbers of a record of the limits test, in the order of limitsSentences.
var limitsCounts = []flowCount{
	{"runs", "runs"},
	{"worker_kills", "worker kills"},
	{"server_kills", "server kills"},
	{"lost_replies", "lost replies"},
	{"exceeded_quotas", "exceeded quotas"},
	{"unfinished", "unfinished runs"},
	{"leaked_slots", "slots that were never freed"},
	{"outlived_leases", "attempts"},
	{"repeated_attempts", "attempts"},
}

const limitsSentences = "On a %s, the test executed %s under %s, %s and %s. It found %s, %s and %s.\n\n" +
	"A limit has two documented exceptions. The test did not count %s against a concurrency limit after their workers had lost the lease " +
	"on the run. Nor did it count %s against a rate limit, because they repeated an interrupted step."

func (r *report) addLimits(topology string, line []byte) error {
	var rec flowRecord
	if err := json.Unmarshal(line, &rec); err != nil {
		return err
	}
	args := []any{topology}
	for _, c := range limitsCounts {
		n, ok := rec[c.field].(float64)
		if !ok {
			return fmt.Errorf("limits test on %q has no number %q", topology, c.field)
		}
		args = append(args, count(int64(n), c.label))
	}
	text := fmt.Sprintf(limitsSentences, args...)
	if failed, _ := rec["failed"].(bool); failed {
		text += " **The test failed.**"
	}
	var paragraphs []string
	for paragraph := range strings.SplitSeq(text, "\n\n") {
		paragraphs = append(paragraphs, markdown.Wrap(paragraph, lineWidth)+"\n")
	}
	r.limits[topology] = strings.Join(paragraphs, "\n")
	return nil
}

// limitsResults has the paragraphs of each topology.
func (r *report) limitsResults() string {
	var paragraphs []string
	for _, topology := range slices.Sorted(maps.Keys(r.limits)) {
		paragraphs = append(paragraphs, r.limits[topology])
	}
	return strings.Join(paragraphs, "\n")
}
