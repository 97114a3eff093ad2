package flow

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/execstore/mongostore"
)

// ErrItemsExpired is yielded by Engine.Stream if the next item was deleted because it is older than Options.Retention.
var ErrItemsExpired = errors.New("flow: items of the stream have expired")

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
	if err := i.engine.decode(i.data, v); err != nil {
		return &mongostore.DamagedError{ExecutionID: i.runID, Field: fmt.Sprint("item ", i.Position), Reason: "cannot be decoded: " + err.Error()}
	}
	return nil
}

func (e *Engine) itemsOf(c *chunk) []Item {
	items := make([]Item, len(c.items))
	for i, item := range c.items {
		items[i] = Item{
			Position: c.first + int64(i), Attempt: item.attempt, Step: item.step, Discard: item.discard,
			engine: e, runID: c.log.run, data: item.data,
		}
	}
	return items
}

// Stream yields the items of a run whose Position is above after, in order and only once they are durable. It waits for more, and
// ends when the run has finished and all its items are yielded. It may end without the items that are stored after Terminate.
// If the run is resumed or rerun before Stream has found it finished, Stream continues with the new items.
//
// To reconnect, pass the last Position received. An after of 0 begins at the oldest item that is still stored, and -n begins with the
// latest n items, so -1 gives the current progress. Neither yields items from before a StartOptions.Rerun. Positions restart if the
// run is deleted and its ID is used again.
//
// Stream needs neither Run nor write access. It gets the items that this engine writes at once. Otherwise it polls every 50 ms,
// slowing to once a second after 5 s without an item, and all readers of an engine share these commands. A slow consumer delays
// nothing else, and holds at most about 32 MiB. Stream keeps waiting while the server is unavailable.
//
// An error is the last element: ErrNotFound if the run does not exist or is deleted, ErrItemsExpired, ErrDamaged, or ctx's error.
// It is ErrInvalid if id is invalid, or ctx has an open transaction or belongs to a step.
func (e *Engine) Stream(ctx context.Context, id string, after int64) iter.Seq2[Item, error] {
	return func(yield func(Item, error) bool) {
		if ctx.Value(stepKey{}) != nil {
			yield(Item{}, invalid("ctx", "belongs to a step, which must not wait for a run"))
			return
		}
		ctx, err := checkIDAndContext(ctx, id)
		if err == nil {
			err = e.newLogReader(id, after, yield).follow(ctx)
		}
		if err != nil && !errors.Is(err, errStreamEnded) {
			yield(Item{}, err)
		}
	}
}

const maxDescribedItems = 100

// latestItems returns the last items of r, oldest first. It sends no command if r has no log.
func (e *Engine) latestItems(ctx context.Context, r *run) (items []Item, _ error) {
	for filter, more := r.logID().filterBetween(0, r.logLimit()), r.hasLog(); more && len(items) < maxDescribedItems; {
		docs, hasMore, err := e.checkpoints.findPage(ctx, filter, nil, -1, maxDescribedItems/4)
		if err != nil {
			return nil, err
		}
		chunks, err := parseChunks(r.logID(), docs)
		if err != nil {
			return nil, err
		}
		for _, c := range chunks {
			if c.reruns < r.Stream.Reruns {
				hasMore = false
				break
			}
			items, filter = append(e.itemsOf(c), items...), r.logID().filterBetween(0, c.first-1)
		}
		more = hasMore
	}
	return slices.Clone(items[max(len(items)-maxDescribedItems, 0):]), nil
}
