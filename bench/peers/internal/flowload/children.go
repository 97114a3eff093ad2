package flowload

import (
	"context"
	"crypto/rand"
	"strconv"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/flow"
)

// family is the input of a parent.
type family struct {
	Children int
	LastID   string // if not empty, a child with this ID follows the others, and waits for a signal
}

// runParent returns the number of its Map's successful children.
func (w *workflows) runParent(c *flow.Context, f family) (sum int, err error) {
	results, err := flow.Map(c, "children", make([]int, f.Children), jobs.Concurrency, func(c *flow.Context, i, _ int) (int, error) {
		return flow.RunChild(c, w.child, c.ChildID(strconv.Itoa(i)), jobs.SamplePayload)
	})
	if err == nil && f.LastID != "" {
		_, err = flow.RunChild(c, w.await, f.LastID, jobs.SamplePayload)
	}
	for _, n := range results {
		sum += n
	}
	return sum, err
}

func runChild(c *flow.Context, input jobs.Payload) (int, error) {
	_, err := flow.Step(c, "work", func(context.Context) (jobs.Payload, error) { return input, nil })
	return 1, err
}

func (w *workflows) RunChildren(ctx context.Context, n int) error {
	handle, err := w.parent.Start(ctx, rand.Text(), family{Children: n})
	if err != nil {
		return err
	}
	return expectResult(ctx, handle, n)
}

func (w *workflows) StartParent(ctx context.Context, n int) (finish jobs.Call, err error) {
	id := rand.Text()
	lastID := rand.Text()
	handle, err := w.parent.Start(ctx, id, family{Children: n, LastID: lastID})
	if err == nil {
		err = w.waitUntilSuspended(ctx, lastID)
	}
	if err != nil {
		return nil, err
	}
	return w.signalAndExpect(lastID, handle, n), w.waitUntilSuspended(ctx, id)
}

func (w *workflows) runOneChild(c *flow.Context, input jobs.Payload) (int, error) {
	return flow.RunChild(c, w.child, c.ChildID("only"), input)
}

func (w *workflows) RunWithChild(ctx context.Context) (int, error) {
	handle, err := w.oneChild.Start(ctx, rand.Text(), jobs.SamplePayload)
	if err != nil {
		return 0, err
	}
	return handle.Result(ctx)
}
