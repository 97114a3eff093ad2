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
	{"leaked_slots", "leaked slots"},
	{"outlived_leases", "attempts that continued after their worker had lost its lease"},
	{"repeated_attempts", "attempts that were repeated after a crash or a lost lease"},
	{"split_runs", "more runs"},
	{"holder_records", "documents to track slots"},
	{"leaked_records", "of them behind"},
}

const limitsSentences = "On a %s, the test executed %s under %s, %s and %s. It found %s, %s and %s. " +
	"A quota is allowed to be exceeded in two cases, so the test exempted %s, and %s. " +
	"These results include %s under split limits. Those limits created at least %s, and left %s."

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
	r.limits[topology] = markdown.Wrap(text, lineWidth) + "\n"
	return nil
}

// limitsResults has a paragraph for each topology.
func (r *report) limitsResults() string {
	var paragraphs []string
	for _, topology := range slices.Sorted(maps.Keys(r.limits)) {
		paragraphs = append(paragraphs, r.limits[topology])
	}
	return strings.Join(paragraphs, "\n")
}
