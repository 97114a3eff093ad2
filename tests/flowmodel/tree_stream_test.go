package flowmodel

import (
	"context"
	"slices"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
)

// emitted is the value of an item.
type emitted struct{ Token, Index int }

func (x *replay) emitItems(ctx context.Context, e *effect) error {
	for i := range e.node.emits {
		if err := flow.Emit(ctx, emitted{e.token, i}); err != nil {
			return err
		}
	}
	return nil
}

// readStream requires positions without gaps.
func (s *treeScenario) readStream(r storedRun, after int64) (items []flow.Item) {
	for item, err := range s.operator.Stream(s.ctx, r.ID, after) {
		s.requireNoError(err)
		s.require(after == 0 || item.Position == after+1, r, "has the position %d after %d", item.Position, after)
		items, after = append(items, item), item.Position
	}
	return items
}

// checkStream requires that a reader of a finished run ends up with all the items of each step's result, and no others of that step.
func (s *treeScenario) checkStream(r storedRun, record treeRecord) {
	if s.clock.Now().Sub(new(mongostoretest.Clock).Now()) >= retention { // items may have expired
		return
	}
	items := s.readStream(r, 0)
	s.checkReconnect(r, items)
	byAttempt := map[int64][]emitted{}
	for _, item := range items {
		var value emitted
		if item.Discard {
			delete(byAttempt, item.Attempt)
			continue
		}
		s.requireNoError(item.Decode(&value))
		byAttempt[item.Attempt] = append(byAttempt[item.Attempt], value)
	}
	s.locked(func() {
		byKey := map[string][]emitted{}
		for _, values := range byAttempt {
			key := s.effects[values[0].Token].key
			byKey[key] = append(byKey[key], values...)
		}
		for _, e := range s.effects {
			isOfThisRun := e.runName == r.in.Name && e.reruns == r.Stream.Reruns
			if e.isResult && isOfThisRun && (record.terminated.position == 0 || !record.isDisturbed) {
				s.journal.reportIf(!slices.Equal(byKey[e.key], e.items()), "%s of %s has the result %d, but the items %v",
					e.node.name, e.runName, e.token, byKey[e.key])
			}
		}
	})
}

func (e *effect) items() (all []emitted) {
	for i := range e.node.emits {
		all = append(all, emitted{e.token, i})
	}
	return all
}

// checkReconnect continues after the last position that was read of the ID, which may be that of a run before Rerun.
func (s *treeScenario) checkReconnect(r storedRun, items []flow.Item) {
	if len(items) == 0 {
		return
	}
	after, end := s.streamEnds[r.ID], items[len(items)-1].Position
	if after == 0 {
		after = items[len(items)/2].Position
	}
	rest := s.readStream(r, after)
	s.require(int64(len(rest)) == end-after, r, "has %d items after %d, but ends at %d", len(rest), after, end)
	s.streamEnds[r.ID] = end
}
