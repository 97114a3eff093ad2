package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
)

// faultKind is one row of a table of faults.
type faultKind struct {
	id    string // the value of record.Kind
	label string
}

const (
	kindServerKill = "server-kill"
	kindFailover   = "failover"
	kindNetwork    = "network"
	kindSmallPool  = "small-pool" // its records count waits for a connection, which are not faults
)

// faultKinds is in table order. Counts of different kinds are not comparable, so they have no total.
var faultKinds = []faultKind{
	{kindServerKill, "server kills"},
	{kindFailover, "failovers"},
	{"disk-full", "full disks"},
	{kindNetwork, "network faults"},
	{"server-error", "server errors"},
	{"cancel", "cancelled calls"},
	{kindSmallPool, "small connection pool"},
}

// record is one line of a report file. At most one of Fault, History, Mutant, Flow, Limits, Hosts and ProcessKills is set.
type record struct {
	Fault   string `json:"fault"`
	History string `json:"history"`
	Mutant  string `json:"mutant"`
	Flow    string `json:"flow"`   // the topology; flowRecord has the other fields
	Limits  string `json:"limits"` // like Flow
	Hosts   int    `json:"hosts"`  // their number; hostsRecord has the other fields

	Kind        string `json:"kind"`
	Version     string `json:"version"`  // of MongoDB; set only on a sharded cluster
	Duration    string `json:"duration"` // the DURATION setting of the run
	Injected    int64  `json:"injected"`
	LostReplies int64  `json:"lost_replies"` // included in Injected
	Shared      bool   `json:"shared"`       // another workload's record already counts these faults

	Acknowledged int64 `json:"acknowledged"`
	Unknown      int64 `json:"unknown"`
	Resolved     int64 `json:"resolved"`
	Lost         int64 `json:"lost"`
	Doubled      int64 `json:"doubled"`
	Reordered    int64 `json:"reordered"`
	Wrong        int64 `json:"wrong"`

	Loads      int64 `json:"loads"`
	Commits    int64 `json:"commits"`
	Stale      int64 `json:"stale"`
	Unwritten  int64 `json:"unwritten"`
	Violations int64 `json:"violations"`

	ProcessKills int64 `json:"process_kills"`
	Deliveries   int64 `json:"deliveries"`
	Failed       bool  `json:"failed"`

	Caught bool `json:"caught"`
}

// plus returns r with the counters of other added.
func (r record) plus(other record) record {
	r.Injected += other.Injected
	r.LostReplies += other.LostReplies
	r.Acknowledged += other.Acknowledged
	r.Unknown += other.Unknown
	r.Resolved += other.Resolved
	r.Lost += other.Lost
	r.Doubled += other.Doubled
	r.Reordered += other.Reordered
	r.Wrong += other.Wrong
	r.Loads += other.Loads
	r.Commits += other.Commits
	r.Stale += other.Stale
	r.Unwritten += other.Unwritten
	r.Violations += other.Violations
	return r
}

func sumRecords(records map[string]record) (sum record) {
	for _, rec := range records {
		sum = sum.plus(rec)
	}
	return sum
}

// report aggregates the records of all runs.
type report struct {
	kinds     []faultKind           // the rows of the tables
	sharded   map[string]*report    // by MongoDB version; these records count nowhere else
	faults    map[string]record     // sums by fault kind
	histories record                // the sum of the linearizability checks
	caught    map[string]bool       // by mutant; false if any run missed it
	flows     map[string]flowRecord // the last record of each topology
	limits    map[string]string     // the paragraph for the last record of each topology
	hosts     *hostsRecord          // the last record, or nil
	kills     record                // the sum of the tests that kill relay and bus processes
	durations map[string]bool       // the DURATION settings of the runs
}

func newReport() *report {
	return &report{
		kinds: faultKinds, sharded: map[string]*report{}, flows: map[string]flowRecord{}, limits: map[string]string{},
		faults: map[string]record{}, caught: map[string]bool{}, durations: map[string]bool{},
	}
}

func (r *report) read(in io.Reader) error {
	lines := bufio.NewScanner(in)
	for n := 1; lines.Scan(); n++ {
		if strings.TrimSpace(lines.Text()) == "" {
			continue
		}
		if err := r.addLine(lines.Bytes()); err != nil {
			return fmt.Errorf("line %d: %w", n, err)
		}
	}
	return lines.Err()
}

func (r *report) addLine(line []byte) error {
	var rec record
	if err := json.Unmarshal(line, &rec); err != nil {
		return err
	}
	if rec.Version != "" {
		r = r.shardedReport(rec.Version)
	}
	switch {
	case rec.Flow != "":
		return r.addFlow(rec.Flow, line)
	case rec.Limits != "":
		return r.addLimits(rec.Limits, line)
	case rec.Hosts > 0:
		return r.addHosts(line)
	case rec.Mutant != "":
		wasCaught, seen := r.caught[rec.Mutant]
		if !seen || wasCaught {
			r.caught[rec.Mutant] = rec.Caught
		}
	case rec.ProcessKills > 0:
		r.kills.ProcessKills += rec.ProcessKills
		r.kills.Deliveries += rec.Deliveries
		r.kills.Failed = r.kills.Failed || rec.Failed
	case rec.Fault == "" && rec.History == "":
		return fmt.Errorf("record %s is not a fault, history, mutant, workflow test or process kill", line)
	case !slices.ContainsFunc(r.kinds, func(k faultKind) bool { return k.id == rec.Kind }):
		return fmt.Errorf("scenario %q has unknown fault kind %q", rec.Fault+rec.History, rec.Kind)
	case rec.History != "":
		r.histories = r.histories.plus(rec)
	default:
		if rec.Shared {
			rec.Injected = 0
			rec.LostReplies = 0
		}
		r.faults[rec.Kind] = r.faults[rec.Kind].plus(rec)
		r.durations[rec.Duration] = true
	}
	return nil
}
