package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestStreamYieldsItemsWhileTheStepRuns(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, gate := streamingEngine(f, flow.Options{}), newStepGate(f)
		start(f, registerOneStep(e, func(ctx context.Context) error {
			err := emitAll(ctx, "a", "b")
			gate.pass()
			return errors.Join(err, emitAll(ctx, "c"))
		}), "r", 0)
		local, remote := follow(f, e, "r", 0), follow(f, f.engine(flow.Options{}), "r", 0)
		f.run(e)

		require.Equal(t, []string{"a", "b"}, local.take(2))
		require.Equal(t, []string{"a", "b"}, remote.take(2))
		gate.open()

		require.Equal(t, []string{"c"}, local.rest())
		require.Equal(t, []string{"c"}, remote.rest())
		require.Equal(t, []string{"s: a b c"}, keptTexts(f, remote.items))
	})
}

func TestStreamBeginsAfterAnyPosition(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return errors.Join(say(c, "1", "a", "b"), say(c, "2", "c"), say(c, "3", "d", "e"))
		}), "r", 0)
		f.drain(e)

		for after, want := range map[int64]string{
			0: "abcde", 1: "bcde", 2: "cde", 3: "de", 4: "e", 5: "",
			-1: "e", -3: "cde", -6: "abcde", math.MinInt64: "abcde",
		} {
			require.Equal(t, want, strings.Join(follow(f, e, "r", after).rest(), ""), "after %d", after)
		}
		require.ErrorIs(t, follow(f, e, "r", math.MaxInt64).err(), flow.ErrItemsExpired)
		for _, err := range e.Stream(f.ctx(), "r", 0) {
			require.NoError(t, err)
			break
		}
	})
}

func TestReplayEmitsNothing(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return errors.Join(say(c, "before", "a"), awaitBareSignal(c, "go"), say(c, "after", "b"))
		}), "r", 0)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "r", "go", nil, ""))
		f.drain(e)

		require.Equal(t, []string{"a", "b"}, follow(f, e, "r", 0).rest())
	})
}

func TestBranchesAndGoroutinesShareOneLog(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := streamingEngine(f, flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.ForEach(c, make([]int, 12), 4, func(c *flow.Context, i, _ int) error {
				return flow.Do(c, fmt.Sprint(i), func(ctx context.Context) error {
					ctx, cancel := context.WithCancel(ctx)
					cancel()
					var goroutines sync.WaitGroup
					for range 3 {
						goroutines.Go(func() { assert.NoError(t, emitAll(ctx, "x", "x")) })
					}
					goroutines.Wait()
					return nil
				}, flow.StepOptions{MayRepeatAfterCrash: i%2 == 0})
			})
		}), "r", 0)
		f.drain(e)

		var want []string
		for i := range 12 {
			want = append(want, fmt.Sprint(i, ": x x x x x x"))
		}
		require.ElementsMatch(t, want, keptOfFinished(f, "r"))
	})
}

func TestReaderFollowsARunAcrossContinueAsNew(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, reader := f.engine(flow.Options{}), f.engine(flow.Options{})
		start(f, flow.Register(e, "w", func(c *flow.Context, n int) (int, error) {
			var err error
			if n == 1 || n == 3 {
				err = say(c, "s", fmt.Sprint(n))
			}
			if n == 3 || err != nil {
				return 0, err
			}
			return 0, flow.ContinueAsNew(n + 1)
		}), "r", 0)
		wait := readInBackground(f.ctx(), reader, "r", -1)
		awaitWaitingReaders(f, reader, 1)
		f.drain(e)

		items, err := wait()
		require.NoError(t, err)
		require.Equal(t, []string{"s: 1", "s: 3"}, keptTexts(f, items), "the same name in a new generation is another step")
	})
}

func TestRunWithoutItemsStoresNoStreamAndItsReaderEnds(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, flow.Register(e, "w", func(c *flow.Context, n int) (int, error) {
			if err := say(c, "s"); err != nil || n > 0 {
				return 0, err
			}
			return 0, flow.ContinueAsNew(1)
		}), "r", 0)
		f.drain(e)

		require.Empty(t, follow(f, e, "r", 0).rest())
		stored, err := e.Store().Inspect(f.ctx(), "r")
		require.NoError(t, err)
		require.NotContains(t, string(stored.Data), "stream")
	})
}

func TestTerminatedRunStoresTheItemsOfItsRunningStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		for id, before := range map[string][]string{"with a log": {"a"}, "without a log": nil} {
			e := streamingEngine(f, flow.Options{})
			start(f, registerOneStep(e, func(ctx context.Context) error {
				f.expectNoError(emitAll(ctx, before...))
				pollUntil(f, "the items are stored", func() bool { return countChunks(f, id) == len(before) })
				f.expectNoError(f.engine(flow.Options{}).Terminate(f.ctx(), id, "enough"))
				assert.Len(t, follow(f, e, id, 0).rest(), len(before), "the stream ends although the step runs")
				return emitAll(ctx, "late")
			}), id, 0)
			f.drain(e)

			require.Equal(t, append(before, "late"), follow(f, e, id, 0).rest(), id)
			require.Equal(t, "enough", f.describe(e, id).Summary.Outcome)
		}
	})
}

func TestDescribeReturnsTheLatestItems(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var texts []string
		for i := range 120 {
			texts = append(texts, fmt.Sprint(i))
		}
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) (err error) {
			for i := range 30 {
				err = errors.Join(err, say(c, fmt.Sprint(i), texts[60+2*i:62+2*i]...))
			}
			return errors.Join(err, awaitBareSignal(c, "go"), say(c, "last", texts[:60]...))
		}), "r", 0)
		f.drain(e)
		require.Equal(t, texts[60:], textsOf(f, f.describe(e, "r").Items))

		require.NoError(t, e.Signal(f.ctx(), "r", "go", nil, ""))
		f.drain(e)

		items := f.describe(e, "r").Items
		require.Equal(t, append(texts[80:], texts[:60]...), textsOf(f, items))
		require.EqualValues(t, 120, items[99].Position)
		var raw json.RawMessage
		require.NoError(t, items[99].Decode(&raw))
		require.JSONEq(t, `"59"`, string(raw))
	})
}

func TestStreamsRejectBadInput(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		requireField := func(field string, err error) {
			var invalid *mongostore.ValidationError
			if assert.ErrorAs(t, err, &invalid) {
				assert.Equal(t, field, invalid.Field)
			}
		}
		e := f.engine(flow.Options{})
		var emitLater func() error
		start(f, registerOneStep(e, func(ctx context.Context) error {
			emitLater = func() error { return flow.Emit(ctx, "late") }
			requireField("v", flow.Emit(ctx, make(chan int)))
			requireField("v", flow.Emit(ctx, strings.Repeat("x", 1<<20)))
			for _, err := range e.Stream(ctx, "r", 0) {
				requireField("ctx", err)
			}
			return errors.Join(flow.Emit(ctx, nil), flow.Emit(ctx, strings.Repeat("x", 1<<20-2)))
		}), "r", 0)
		f.drain(e)

		requireField("ctx", flow.Emit(f.ctx(), "outside"))
		requireField("ctx", emitLater())
		requireField("id", follow(f, e, "", 0).err())
		require.ErrorIs(t, follow(f, e, "missing", 0).err(), mongostore.ErrNotFound)
		require.Len(t, follow(f, e, "r", 0).rest(), 2)
		require.ErrorIs(t, f.describe(e, "r").Items[1].Decode(new(int)), mongostore.ErrDamaged)
		require.ErrorIs(t, flow.Item{}.Decode(new(int)), mongostore.ErrDamaged)
	})
}
