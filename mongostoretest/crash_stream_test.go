package mongostoretest_test

import (
	"context"
	"errors"
	"maps"
	"slices"
	"testing"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// keptTexts returns what a reader of "run-1" keeps of each attempt, oldest first.
func keptTexts(ctx context.Context, e *flow.Engine) (any, error) {
	texts, position := map[int64]string{}, int64(0)
	for item, err := range e.Stream(ctx, "run-1", 0) {
		var text string
		if err == nil && !item.Discard {
			err = item.Decode(&text)
		}
		if err == nil && position != 0 && item.Position != position+1 {
			err = errors.New("the positions have a gap")
		}
		position = item.Position
		if err != nil {
			return nil, err
		}
		if texts[item.Attempt] += text; item.Discard {
			delete(texts, item.Attempt)
		}
	}
	var kept []string
	for _, attempt := range slices.Sorted(maps.Keys(texts)) {
		kept = append(kept, texts[attempt])
	}
	return kept, nil
}

func TestCrashLeavesAReaderWithTheSameItems(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	say := func(first, second string) func(context.Context) error {
		return func(ctx context.Context) error { return errors.Join(flow.Emit(ctx, first), flow.Emit(ctx, second)) }
	}
	mongostoretest.CrashAfterEachWrite(t, flowApp(func(p *flowProcess) func(*flow.Context) error {
		job := flow.Register(p.engine, "talk", func(c *flow.Context, isContinued bool) (int, error) {
			if isContinued {
				return flow.Transaction(c, "s", func(ctx context.Context) (int, error) { return 0, say("c", "d")(ctx) })
			}
			if err := flow.Do(c, "s", say("a", "b"), mayRepeat); err != nil {
				return 0, err
			}
			return 0, flow.ContinueAsNew(true)
		})
		p.app.Steps = steps{func(ctx context.Context) error { _, err := job.Start(ctx, "run-1", false); return err }}
		p.app.Outcome = func(ctx context.Context) (any, error) { return keptTexts(ctx, p.engine) }
		return nil
	}))
}
