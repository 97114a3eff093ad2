package pages

import (
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

var headlines = []struct{ name, label, peer string }{
	{"flow/remote/concurrent", "five-step workflows per second on a separate worker, 32 at a time", dbos},
	{"flow/remote/single", "five-step workflows per second on a separate worker, one at a time", dbos},
	{"members/flow/remote/single", "five-step workflows per second on a separate worker, one at a time, three database members", dbos},
	{"enqueue", "jobs stored per second, one per call, by 32 callers", river},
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
