package flow

import (
	"fmt"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Map calls fn for each item, in order and with at most limit items in progress, and returns the results in that order. Each item is a
// branch as in Parallel, and the next one begins as soon as any has succeeded. An item that waits is still in progress.
//
// name must be unique among the run's calls of Map, and limit must be positive. fn must put i or the item into the names of its calls.
// items must have the same order on every replay.
//
// After an error or a cancellation, no further item begins, except those that a crashed process may have begun. Map waits for the items in
// progress, and joins their errors in order. It returns ErrCancelled if a cancellation has kept items from beginning. The result of an item
// that has failed or not begun is the zero value. See docs/flow-reference.md#items-of-a-map.
func Map[In, Out any](c *Context, name string, items []In, limit int, fn func(c *Context, i int, item In) (Out, error)) ([]Out, error) {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("Map", validateName("name", name))
	if limit < 1 {
		c.blockIfInvalid("Map", invalid("limit", fmt.Sprintf("must be positive, got %d", limit)))
	}
	if fn == nil {
		c.blockIfInvalid("Map", invalid("fn", "must not be nil"))
	}
	p, results := c.newMapCall(runformat.MapKind.Call(name), len(items), limit), make([]Out, len(items))
	p.itemFunc = func(branch *Context, i int) error {
		out, err := fn(branch, i, items[i])
		if err == nil {
			results[i] = out
		}
		return err
	}
	return results, p.run()
}
