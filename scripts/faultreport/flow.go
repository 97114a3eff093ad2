package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// flowRecord is the record of the workflow test on one topology, by JSON field.
type flowRecord map[string]any

// flowRows are the rows of the workflow table.
var flowRows = []struct{ field, label string }{
	{"runs", "runs"},
	{"steps", "steps"},
	{"transactions", "transactional steps"},
	{"signals", "signals"},
	{"worker_kills", "worker kills"},
	{"pauses", "worker pauses"},
	{"server_kills", "server kills"},
	{"lost_replies", "lost replies"},
	{"interrupted_attempts", "interrupted attempts"},
	{"discarded_results", "discarded results"},
	{"unfinished", "runs not `DONE`"},
	{"dead_letters", "dead letters"},
	{"wrong_results", "calls without exactly one result"},
	{"wrong_keys", "steps without exactly one key of their own"},
	{"wrong_transactions", "transactions not applied exactly once"},
	{"wrong_signals", "signals not consumed exactly once"},
	{"seconds", "seconds"},
}

func (r *report) addFlow(topology string, line []byte) error {
	var rec flowRecord
	if err := json.Unmarshal(line, &rec); err != nil {
		return err
	}
	for _, row := range flowRows {
		if _, ok := rec[row.field].(float64); !ok {
			return fmt.Errorf("workflow test on %q has no number %q", topology, row.field)
		}
	}
	r.flows[topology] = rec
	return nil
}

// flowTable has a column for each topology.
func (r *report) flowTable() string {
	topologies := slices.Sorted(maps.Keys(r.flows))
	columns := []string{""}
	for _, topology := range topologies {
		column := fmt.Sprintf("%s, MongoDB %v", topology, r.flows[topology]["server"])
		if failed, _ := r.flows[topology]["failed"].(bool); failed {
			column += ": **the test failed**"
		}
		columns = append(columns, column)
	}
	t := markdown.NewTable(columns...)
	for _, row := range flowRows {
		cells := []any{row.label}
		for _, topology := range topologies {
			cells = append(cells, int64(r.flows[topology][row.field].(float64)))
		}
		t.Row(cells...)
	}
	return t.String()
}
