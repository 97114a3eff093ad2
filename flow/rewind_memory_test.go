package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

//nolint:paralleltest // the heap is shared by all tests
func TestRewindHoldsNoPayloadsOfChildren(t *testing.T) {
	mongotest.SkipIfShort(t, "writes many megabytes")
	const children = 100
	const payloadBytes = 1 << 20
	for name, from := range map[string]string{"Kept": "step last", "Deleted": "step first"} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, mongotest.AnyServer(t))
			var steps stepJournal
			e := f.engine(flow.Options{})
			child := flow.Register(e, "child", func(c *flow.Context, in string) (int, error) {
				out, err := flow.Step(c, "copy", func(context.Context) (string, error) { return in[:payloadBytes/4], nil })
				return len(out), err
			})
			start(f, registerProcedure(e, "parent", func(c *flow.Context) error {
				first := steps.do(c, "first")
				in := strings.Repeat("x", payloadBytes)
				all := flow.ForEach(c, make([]int, children), children, func(c *flow.Context, i, _ int) error {
					_, err := flow.RunChild(c, child, c.ChildID(fmt.Sprint(i)), in)
					return err
				})
				return errors.Join(first, all, steps.do(c, "last"))
			}), "r", 0)
			f.drain(e)
			f.requireStatus(e, "r", "DONE")
			var held float64
			var mu sync.Mutex
			client := clientWithCommandHook(f, "find flow_executions", func() {
				mu.Lock()
				defer mu.Unlock()
				held = max(held, liveHeap())
			})
			operator := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})
			_, err := e.Store().Pause(f.ctx(), "r")
			require.NoError(t, err)
			before := liveHeap()

			require.NoError(t, operator.Rewind(f.ctx(), "r", from))

			require.Positive(t, held)
			t.Logf("Rewind has held %.1f MiB", held-before)
			require.Less(t, held-before, 10.0)
			_, err = e.Describe(f.ctx(), "r/0")
			require.Equal(t, name == "Deleted", errors.Is(err, mongostore.ErrNotFound), "%v", err)
		})
	}
}
