package flow

import (
	"context"
	"fmt"
	"iter"

	"github.com/execstore/mongostore/internal/runs/runlog"
)

// ErrItemsExpired is yielded by Engine.Stream if the next item was deleted because it is older than Options.Retention, or if
// the given position is beyond the end of the stream, as after the run was deleted and its ID used again.
var ErrItemsExpired = runlog.ErrItemsExpired

// Item is an element of a run's stream: a value that a step has passed to Emit, or a notice that such values are void.
//
// A reader that collects values by Attempt, and drops them at Discard, ends up with the values of the attempts whose results
// were stored. A step without a result keeps at most the values of its last attempt.
type Item struct {
	// Position counts the items of a run ID from 1, without gaps, also across ContinueAsNew and StartOptions.Rerun.
	Position int64
	// Attempt identifies the call of the step's function that emitted the value. It is the Position of that call's first value.
	Attempt int64
	// Step is the name of the step.
	Step string
	// Discard means that this item has no value, and that the earlier items with the same Attempt are void, usually because the step
	// is being retried. It precedes the values of the step's next attempt.
	Discard bool

	engine *Engine
	runID  string
	data   payload
}

// Decode decodes the item's value into v. Returns ErrDamaged if Discard is set or the value does not decode.
func (i Item) Decode(v any) error {
	return i.engine.decodeStored(i.runID, fmt.Sprint("item ", i.Position), i.data, v)
}

func (e *Engine) newItem(runID string, i runlog.Item) Item {
	return Item{Position: i.Position, Attempt: i.Attempt, Step: i.Step, Discard: i.Discard, engine: e, runID: runID, data: i.Data}
}

// Stream yields the items of a run whose Position is above after, in order and only once they are durable. It waits for more, also while
// the server is unavailable, and ends when the run has finished and all its items are yielded. It needs neither Run nor write access.
//
// To reconnect, pass the last Position received. An after of 0 begins at the oldest item that is still stored, and -n begins with the
// latest n items, so -1 gives the current progress. Neither yields items from before the latest rerun. A reader must handle Item.Discard,
// which voids the items of a failed attempt. See docs/flow-reference.md#reading-streams.
//
// An error is the last element: ErrNotFound if the run does not exist or is deleted, ErrItemsExpired if the next item is gone, ErrDamaged
// if stored data cannot be read, or ctx's error. It is ErrInvalid if id is invalid, or ctx has an open transaction or belongs to a step.
func (e *Engine) Stream(ctx context.Context, id string, after int64) iter.Seq2[Item, error] {
	return func(yield func(Item, error) bool) {
		if ctx.Value(stepContextKey{}) != nil {
			yield(Item{}, invalid("ctx", "belongs to a step, which must not wait for a run"))
			return
		}
		ctx, err := validateIDAndContext(ctx, id)
		if err == nil {
			err = e.streams.Follow(ctx, id, after, func(item runlog.Item) bool { return yield(e.newItem(id, item), nil) })
		}
		if err != nil {
			yield(Item{}, err)
		}
	}
}
