package main

import (
	"fmt"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// headline returns the sentence for the README. It names only faults that were injected, and hides no violation.
func (r *report) headline() string {
	var named []string
	mention := func(n int64, noun string) {
		if n > 0 {
			named = append(named, noun)
		}
	}
	mention(r.faults[kindServerKill].Injected, "server crashes")
	mention(r.faults[kindFailover].Injected, "failovers")
	mention(r.faults[kindNetwork].LostReplies, "lost replies")
	faults := "faults"
	if len(named) > 0 {
		faults = strings.Join(named, ", ") + " and other faults"
	}
	total := sumRecords(r.faults)
	text := fmt.Sprintf("The store and the outbox were tested under injected %s: %s of %s were lost or applied twice",
		faults, markdown.FormatInt(total.Lost+total.Doubled), count(total.Acknowledged, "acknowledged operations"))
	if total.Reordered+total.Wrong+r.histories.Violations > 0 || r.kills.Failed {
		text += ", and **other checks failed**"
	}
	return text + "."
}

// summary returns the paragraph about the store and the outbox, which starts with the headline.
func (r *report) summary() string {
	text := r.headline()
	if r.kills.ProcessKills > 0 {
		text += " " + r.processKills()
	}
	if r.histories != (record{}) {
		text += fmt.Sprintf(" %s They allowed %s and %s.",
			r.historyChecks(), count(r.histories.Stale, "stale loads"), count(r.histories.Unwritten, "unjournaled loads"))
	}
	return markdown.Wrap(text, lineWidth) + "\n"
}

// processKills returns one sentence about the tests that kill relay and bus processes.
func (r *report) processKills() string {
	result := "no event was lost or reordered"
	if r.kills.Failed {
		result = "**a test failed**"
	}
	return fmt.Sprintf("Separate tests killed %s during %s; %s.",
		count(r.kills.ProcessKills, "worker processes"), count(r.kills.Deliveries, "deliveries"), result)
}

// historyChecks returns one sentence about all histories.
func (r *report) historyChecks() string {
	return fmt.Sprintf("Linearizability checks of %s found %s.",
		count(r.histories.Loads+r.histories.Commits, "loads and commits"), count(r.histories.Violations, "violations"))
}
