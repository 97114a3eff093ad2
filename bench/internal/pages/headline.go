package pages

import (
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

var headlines = []struct{ name, label, peer string }{
	{"flow/concurrent", "five-step workflows finished per second, 32 at a time, in the caller's process", dbos},
	{"flow/remote/concurrent", "the same in another process, with `Strict` (DBOS's worker polls every 50 ms)", dbos},
	{"flow/single", "five-step workflows finished per second, one at a time, in the caller's process", dbos},
	{"flow/remote/single", "the same in another process, with `Strict` (DBOS's worker polls every 2 ms)", dbos},
	{"members/flow/remote/single", "the same on three database members, with a round trip of 5 ms between them", dbos},
	{"enqueue", "jobs stored per second, one per call, by 32 callers", river},
	{"slow/uniform", "time to finish 560 jobs of 200 ms with 16 workers (river polls every 1 ms)", river},
	{"latency/remote", "delay from storing a job until another process starts it", river},
}

// formatHeadline returns the README's table.
func formatHeadline(r *results) string {
	out := markdown.NewTable("what is measured", mongostore, "compared with")
	for _, h := range headlines {
		values, unit := r.find(h.name, mongostore, h.peer).formatValues(mongostore, h.peer)
		out.Row(h.label, strings.TrimSpace(values[0]+" "+unit), strings.TrimSpace(h.peer+": "+values[1]+" "+unit))
	}
	return out.String()
}
