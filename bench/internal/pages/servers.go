package pages

import (
	"slices"
	"strings"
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

// loneLines compare work under little load.
var loneLines = []comparison{
	{"write/busy", writeLabel, river, "PostgreSQL"},
	{"flow/remote/single", "workflows per second, one at a time", dbos, dbos},
	{"flow/remote/signal", "from `Signal` to the run's next step", dbos, dbos},
	{"flow/remote/ask", "`Ask`", dbos, dbos},
	{"flow/child", "a parent with one child of one step, same process", dbos, dbos},
	{"latency/remote", "job's delay", river, river},
}

// memberLines add the outbox, which a standalone server lacks.
var memberLines = append(slices.Clip(loneLines), comparison{"outbox/latency/remote", "outbox event's delay", river, river})
