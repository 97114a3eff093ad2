package main

import (
	"encoding/json"
	"fmt"
	"math"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// baselineWork is the work without the library, to which the table compares the library's recovery.
const baselineWork = "plain driver"

// hostsRecord is the record of the test across hosts.
type hostsRecord struct {
	Hosts  int
	Server string
	Failed bool

	Operations, Orders, Refunds, Violations int64
	RolledBack                              int64 `json:"rolled_back"`

	Faults []hostsFault
}

// hostsFault sums up one kind of fault. Its times are the longest, in seconds.
type hostsFault struct {
	Name             string
	Count            int64
	Lasted           float64
	RepeatedSteps    int64              `json:"repeated_steps"`
	RepeatedHandlers int64              `json:"repeated_handlers"`
	Recovery         map[string]float64 // by kind of work
}

func (r *report) addHosts(line []byte) error {
	r.hosts = new(hostsRecord)
	if err := json.Unmarshal(line, r.hosts); err != nil {
		return err
	}
	for _, f := range r.hosts.Faults {
		if _, ok := f.Recovery[baselineWork]; !ok && f.Count > 0 {
			return fmt.Errorf("test across hosts has no recovery time of %q after %q", baselineWork, f.Name)
		}
	}
	return nil
}

// wholeSeconds rounds up, so that no published time is shorter than the measured one.
func wholeSeconds(seconds float64) int64 { return int64(math.Ceil(seconds)) }

// libraryRecovery returns the recovery time of the slowest kind of work that uses the library.
func (f hostsFault) libraryRecovery() (longest float64) {
	for work, seconds := range f.Recovery {
		if work != baselineWork {
			longest = max(longest, seconds)
		}
	}
	return longest
}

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
		"All work had recovered within %d s after each fault.", wholeSeconds(longest))
	if h.Failed || h.Violations > 0 {
		result = "**The test failed.**"
	}
	return fmt.Sprintf("Sagas were tested across %d hosts with default settings: %s, with %s, under %s. %s",
		h.Hosts, count(h.Orders, "orders"), count(h.Refunds, "refunds"), count(faults, "partitions, kills and other faults"), result)
}

// results returns the totals and the table of faults.
func (h *hostsRecord) results() string {
	t := markdown.NewTable("fault", "times injected", "longest duration (s)", "repeated steps", "repeated handlers",
		"recovery (s)", "recovery of the "+baselineWork+" (s)")
	for _, f := range h.Faults {
		if f.Count > 0 {
			t.Row(f.Name, f.Count, int64(math.Round(f.Lasted)), f.RepeatedSteps, f.RepeatedHandlers,
				wholeSeconds(f.libraryRecovery()), wholeSeconds(f.Recovery[baselineWork]))
		}
	}
	totals := fmt.Sprintf("On MongoDB %s, the test found %s in %s, which include %s with %s. Former primaries rolled back %s.",
		h.Server, count(h.Violations, "violations"), count(h.Operations, "operations"), count(h.Orders, "orders"),
		count(h.Refunds, "refunds"), count(h.RolledBack, "further orders"))
	if h.Failed {
		totals += " **The test failed.**"
	}
	return markdown.Wrap(totals, lineWidth) + "\n\n" + t.String()
}
