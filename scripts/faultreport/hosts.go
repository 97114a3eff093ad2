package main

import (
	"encoding/json"
	"fmt"
	"math"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// hostsRecord is the record of the test across hosts.
type hostsRecord struct {
	Hosts   int
	Server  string
	Seconds float64
	Failed  bool

	Operations, Orders, Refunds, Violations int64
	RolledBack                              int64 `json:"rolled_back"`

	Work   []string // the keys of hostsFault.Recovery, in the order of the table
	Faults []hostsFault
}

// hostsFault sums up one kind of fault. Its times are the longest, in seconds.
type hostsFault struct {
	Name             string
	Count            int64
	Lasted           float64
	RepeatedSteps    int64 `json:"repeated_steps"`
	RepeatedHandlers int64 `json:"repeated_handlers"`
	Recovery         map[string]float64
}

func (r *report) addHosts(line []byte) error {
	r.hosts = new(hostsRecord)
	if err := json.Unmarshal(line, r.hosts); err != nil {
		return err
	}
	for _, f := range r.hosts.Faults {
		for _, work := range r.hosts.Work {
			if _, ok := f.Recovery[work]; !ok && f.Count > 0 {
				return fmt.Errorf("test across hosts has no recovery time of %q after %q", work, f.Name)
			}
		}
	}
	return nil
}

// wholeSeconds rounds up, so that no published time is shorter than the measured one.
func wholeSeconds(seconds float64) int64 { return int64(math.Ceil(seconds)) }

// headline returns the sentences for the README. It hides no violation.
func (h *hostsRecord) headline() string {
	var faults int64
	var longest float64
	for _, f := range h.Faults {
		faults += f.Count
		for _, seconds := range f.Recovery {
			longest = max(longest, seconds)
		}
	}
	result := fmt.Sprintf("Each order was charged and shipped once, or cost its customer nothing. "+
		"All work was normal within %d s after each fault.", wholeSeconds(longest))
	if h.Failed || h.Violations > 0 {
		result = "**The test failed.**"
	}
	return fmt.Sprintf("Sagas were tested across %d hosts with default settings: %s, with %s, under %s. %s",
		h.Hosts, count(h.Orders, "orders"), count(h.Refunds, "refunds"), count(faults, "partitions, kills and other faults"), result)
}

// results returns the totals, the table of faults and the table of recovery times.
func (h *hostsRecord) results() string {
	faults := markdown.NewTable("fault", "times injected", "longest duration (s)", "repeated steps", "repeated handlers")
	recovery := markdown.NewTable(append([]string{"longest recovery (s)"}, h.Work...)...)
	for _, f := range h.Faults {
		if f.Count == 0 {
			continue
		}
		faults.Row(f.Name, f.Count, int64(math.Round(f.Lasted)), f.RepeatedSteps, f.RepeatedHandlers)
		row := []any{f.Name}
		for _, work := range h.Work {
			row = append(row, wholeSeconds(f.Recovery[work]))
		}
		recovery.Row(row...)
	}
	totals := fmt.Sprintf("%s The test took %d minutes on MongoDB %s, and found %s in %s of all kinds. Former primaries rolled back %s.",
		h.headline(), int64(math.Round(h.Seconds/60)), h.Server, count(h.Violations, "violations"), count(h.Operations, "operations"),
		count(h.RolledBack, "further orders"))
	return markdown.Wrap(totals, lineWidth) + "\n\n" + faults.String() + "\n" + recovery.String()
}
