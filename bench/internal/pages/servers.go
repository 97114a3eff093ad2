package pages

import (
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// The same rows are measured on several kinds of server. In the results, a prefix marks all kinds but a replica set of one member.
const (
	StandalonePrefix = "standalone/"
	membersPrefix    = "members/"
	membersOf8Prefix = "members8/"
)

// MembersPrefix returns the prefix for three members. MongoDB 8 has its own rows, because it replicates much faster.
func MembersPrefix(versions []string) string {
	if slices.ContainsFunc(versions, func(v string) bool { return strings.HasPrefix(v, "MongoDB 8.") }) {
		return membersOf8Prefix
	}
	return membersPrefix
}

var loneLines = []struct{ name, label, peer, caption string }{
	{"write/busy", "one raw write, back to back", river, "PostgreSQL"},
	{"flow/single", "workflows per second, one at a time", dbos, dbos},
	{"flow/child", "a parent with one child of one step", dbos, dbos},
	{"flow/remote/single", "separate worker: workflows per second, one at a time", dbos, dbos},
	{"flow/remote/signal", "separate worker: `Signal` to the run's next step", dbos, dbos},
	{"flow/remote/ask", "separate worker: `Ask`", dbos, dbos},
	{"latency/remote", remoteLabel, river, river},
}

// formatLone compares work under little load with the peers, on one kind of server. It omits the lines without results.
func formatLone(r *results, prefix string) string {
	out := markdown.NewTable("", mongostore, "compared with", "ratio")
	isEmpty := true
	for _, l := range loneLines {
		_, ok := r.rows[prefix+l.name]
		if !ok {
			continue
		}
		found := r.find(prefix+l.name, mongostore, l.peer)
		values, unit := found.formatValues(mongostore, l.peer)
		out.Row(strings.TrimSuffix(l.label+", "+unit, ", "), values[0], l.caption+": "+values[1], found.formatRatio(l.peer))
		isEmpty = false
	}
	if isEmpty {
		return "Not measured.\n"
	}
	return out.String()
}
