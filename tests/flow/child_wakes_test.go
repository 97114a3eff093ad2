package flow_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

func TestChildrenThatEndTogetherDoNotConflictOnTheirParent(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const children = 32
		e := f.engine(flow.Options{Strict: true})
		worker, rec := engineWithRecorder(f, flow.Options{Queue: "children", Strict: true})
		child := flow.Register(worker, "child", func(_ *flow.Context, n int) (int, error) { return n, nil })
		parent := start(f, flow.Register(e, "parent", func(c *flow.Context, _ int) (sum int, _ error) {
			results, err := flow.Map(c, "all", make([]int, children), children, func(c *flow.Context, i, _ int) (int, error) {
				return flow.RunChild(c, child, fmt.Sprint(i), 1)
			})
			for _, n := range results {
				sum += n
			}
			return sum, err
		}), "r", 0)
		f.drain(e)
		before := f.describe(e, "r").Summary.Version

		f.drain(worker)

		var sent int64
		for _, update := range commandsTo(rec, "update flow_executions") {
			sent += int64(strings.Count(update.String(), `"q": {"_id": "r","version"`))
		}
		require.Equal(t, f.describe(e, "r").Summary.Version-before, sent, "every commit of the parent is applied")
		f.drain(e)
		require.Equal(t, children, result(f, parent))
	})
}
