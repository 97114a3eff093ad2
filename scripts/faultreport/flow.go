package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// flowRecord is the record of the workflow test on one topology, by JSON field.
type flowRecord map[string]any

// flowCount is one number of a flowRecord.
type flowCount struct{ field, label string }

// flowGroups are the items of the list of workflow results.
var flowGroups = []struct {
	label  string
	counts []flowCount
}{
	{"Work", []flowCount{
		{"runs", "runs"},
		{"steps", "steps"},
		{"transactions", "of them transactional"},
		{"signals", "signals"},
	}},
	{"Faults", []flowCount{
		{"worker_kills", "worker kills"},
		{"pauses", "worker pauses"},
		{"server_kills", "server kills"},
		{"lost_replies", "lost replies"},
	}},
	{"Effects", []flowCount{
		{"interrupted_attempts", "interrupted attempts"},
		{"discarded_results", "discarded results"},
	}},
	{"Violations", flowViolations},
}

var flowViolations = []flowCount{
	{"unfinished", "runs not `DONE`"},
	{"dead_letters", "dead letters"},
	{"wrong_results", "calls without exactly one result"},
	{"wrong_keys", "steps without exactly one key of their own"},
	{"wrong_transactions", "transactions not applied exactly once"},
	{"wrong_signals", "signals not consumed exactly once"},
}

func (r *report) addFlow(topology string, line []byte) error {
	var rec flowRecord
	if err := json.Unmarshal(line, &rec); err != nil {
		return err
	}
	for _, group := range flowGroups {
		for _, c := range group.counts {
			if _, ok := rec[c.field].(float64); !ok {
				return fmt.Errorf("workflow test on %q has no number %q", topology, c.field)
			}
		}
	}
	r.flows[topology] = rec
	return nil
}

// flowHeadline returns the sentences for the README, over all topologies. It hides no violation.
func (r *report) flowHeadline() string {
	sum := map[string]int64{}
	hasFailed := false
	for _, rec := range r.flows {
		for field, value := range rec {
			n, _ := value.(float64)
			sum[field] += int64(n)
		}
		hasFailed = hasFailed || rec["failed"] == true
	}
	result := fmt.Sprintf("Every run finished, and each of the %s stored exactly one result. "+
		"The faults caused %s, which kept their idempotency keys.",
		count(sum["steps"], "steps"), count(sum["interrupted_attempts"]+sum["discarded_results"], "repeated attempts"))
	if hasFailed || slices.ContainsFunc(flowViolations, func(c flowCount) bool { return sum[c.field] > 0 }) {
		result = "**The test failed.**"
	}
	return fmt.Sprintf("Workflows were tested with %s under %s, %s, %s and %s. %s",
		count(sum["runs"], "runs"), count(sum["worker_kills"], "worker kills"), count(sum["pauses"], "worker pauses"),
		count(sum["server_kills"], "server kills"), count(sum["lost_replies"], "lost replies"), result)
}

// flowResults has a list for each topology.
func (r *report) flowResults() string {
	var lists []string
	for _, topology := range slices.Sorted(maps.Keys(r.flows)) {
		lists = append(lists, r.flows[topology].list(topology))
	}
	return strings.Join(lists, "\n")
}

func (rec flowRecord) list(topology string) string {
	text := fmt.Sprintf("On a %s with MongoDB %v", topology, rec["server"])
	if failed, _ := rec["failed"].(bool); failed {
		text += ", **the test failed**"
	}
	text += ":\n\n"
	const indent = "  "
	for _, group := range flowGroups {
		var counts []string
		for _, c := range group.counts {
			counts = append(counts, count(int64(rec[c.field].(float64)), c.label))
		}
		item := markdown.Wrap(fmt.Sprintf("- **%s:** %s.", group.label, strings.Join(counts, ", ")), lineWidth-len(indent))
		text += strings.ReplaceAll(item, "\n", "\n"+indent) + "\n"
	}
	return text
}
