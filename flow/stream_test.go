package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// streamingEngine is an engine on the fake clock that writes items as often as one on the system clock.
func streamingEngine(f *fixture, opts flow.Options) *flow.Engine {
	e := f.engine(opts)
	*internalsOf(e).StreamDelay = 0
	return e
}

func emitAll(ctx context.Context, texts ...string) (err error) {
	for _, text := range texts {
		err = errors.Join(err, flow.Emit(ctx, text))
	}
	return err
}

// say is a step that emits the texts.
func say(c *flow.Context, step string, texts ...string) error {
	return flow.Do(c, step, func(ctx context.Context) error { return emitAll(ctx, texts...) })
}

// registerOneStep registers the workflow "w", which is one step with the name "s".
func registerOneStep(e *flow.Engine, fn func(context.Context) error, opts ...flow.StepOptions) *flow.Workflow[int, int] {
	return registerProcedure(e, "w", func(c *flow.Context) error { return flow.Do(c, "s", fn, opts...) })
}

// streamFollower reads a stream in the test's goroutine, and checks that its positions have no gaps.
type streamFollower struct {
	f     *fixture
	next  func() (flow.Item, error, bool)
	items []flow.Item
}

func follow(f *fixture, e *flow.Engine, id string, after int64) *streamFollower {
	next, stop := iter.Pull2(e.Stream(f.ctx(), id, after))
	f.t.Cleanup(stop)
	return &streamFollower{f: f, next: next}
}

// take waits for n items, and returns their texts.
func (r *streamFollower) take(n int) []string {
	r.f.t.Helper()
	for range n {
		require.True(r.f.t, r.advance(), "the stream has ended")
	}
	return textsOf(r.f, r.items[len(r.items)-n:])
}

// rest reads until the stream ends, and returns the texts of these items.
func (r *streamFollower) rest() []string {
	r.f.t.Helper()
	before := len(r.items)
	for r.advance() {
	}
	return textsOf(r.f, r.items[before:])
}

// err reads until the stream fails, and returns the error.
func (r *streamFollower) err() error {
	for {
		if _, err, ok := r.next(); err != nil || !ok {
			return err
		}
	}
}

func (r *streamFollower) advance() bool {
	r.f.t.Helper()
	item, err, ok := r.next()
	require.NoError(r.f.t, err)
	if ok && len(r.items) > 0 {
		require.Equal(r.f.t, r.items[len(r.items)-1].Position+1, item.Position)
	}
	if ok {
		r.items = append(r.items, item)
	}
	return ok
}

// positionOf returns the position of the nth item that a run's stream has ever had.
func positionOf(f *fixture, id string, n int64) int64 {
	f.t.Helper()
	var stored struct{ Data string }
	require.NoError(f.t, f.client.Database(f.db).Collection("flow_executions").FindOne(f.ctx(), bson.M{"_id": id}).Decode(&stored))
	var state runformat.State
	require.NoError(f.t, json.Unmarshal([]byte(stored.Data), &state))
	return state.Stream.Base() + n
}

// textsOf returns the value of each item, or "discard <n>" if the attempt begins at the nth of the items.
func textsOf(f *fixture, items []flow.Item) []string {
	f.t.Helper()
	texts := make([]string, len(items))
	for i, item := range items {
		if texts[i] = fmt.Sprint("discard ", item.Attempt-items[0].Position+1); !item.Discard {
			require.NoError(f.t, item.Decode(&texts[i]))
		}
	}
	return texts
}

// keptTexts applies the rule of Item, and returns "<step>: <values>" for each remaining attempt, oldest first.
func keptTexts(f *fixture, items []flow.Item) (kept []string) {
	f.t.Helper()
	var attempts []int64
	values := map[int64][]string{}
	for i, text := range textsOf(f, items) {
		switch item := items[i]; {
		case item.Discard:
			attempts = slices.DeleteFunc(attempts, func(attempt int64) bool { return attempt == item.Attempt })
		case values[item.Attempt] == nil:
			require.Equal(f.t, item.Position, item.Attempt)
			attempts, values[item.Attempt] = append(attempts, item.Attempt), []string{item.Step + ":", text}
		default:
			values[item.Attempt] = append(values[item.Attempt], text)
		}
	}
	for _, attempt := range attempts {
		kept = append(kept, strings.Join(values[attempt], " "))
	}
	return kept
}

// keptOfFinished is keptTexts for the whole stream of a finished run, as another process reads it.
func keptOfFinished(f *fixture, id string) []string {
	f.t.Helper()
	r := follow(f, f.engine(flow.Options{}), id, 0)
	r.rest()
	return keptTexts(f, r.items)
}

func countChunks(f *fixture, id string) int {
	f.t.Helper()
	filter := bson.M{"_id.run": id, "items": bson.M{"$exists": true}}
	n, err := f.client.Database(f.db).Collection("flow_checkpoints").CountDocuments(f.ctx(), filter)
	require.NoError(f.t, err)
	return int(n)
}

// stepGate lets the test decide when a step continues. The end of the test opens it.
type stepGate struct {
	f *fixture
	c chan struct{}
}

func newStepGate(f *fixture) stepGate { return stepGate{f, make(chan struct{}, 100)} }

func (g stepGate) open() { g.c <- struct{}{} }

func (g stepGate) pass() {
	select {
	case <-g.c:
	case <-g.f.t.Context().Done():
	}
}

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
			if after > 0 {
				after = positionOf(f, "r", after)
			}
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
	mongotest.SkipIfShort(t, "a variant")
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
		require.Equal(t, positionOf(f, "r", 120), items[99].Position)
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

func TestRetryDiscardsTheItemsOfTheFailedAttempt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		attempts := map[string]int{}
		register := func(e *flow.Engine) *flow.Workflow[string, int] {
			return flow.Register(e, "w", func(c *flow.Context, script string) (int, error) {
				return 0, flow.Do(c, "s", func(ctx context.Context) error {
					attempts[script]++
					text := script[attempts[script]-1 : attempts[script]]
					if text != "-" {
						f.expectNoError(flow.Emit(ctx, text))
					}
					if text == "p" {
						panic("bug")
					}
					if attempts[script] < len(script) {
						return errors.New("down")
					}
					return nil
				})
			})
		}
		e := f.engine(flow.Options{Workers: 1})
		want := map[string][]string{
			"ab": {"a", "discard 1", "b"}, "a-": {"a", "discard 1"}, "a-c": {"a", "discard 1", "c"}, "-b": {"b"}, "pb": {"p", "discard 1", "b"},
		}
		w := register(e)
		for script := range want {
			start(f, w, script, script)
		}
		f.clock.RunFor(t, time.Minute, e)

		for script, texts := range want {
			require.Equal(t, texts, follow(f, e, script, 0).rest(), script)
		}
	})
}

func TestFinalErrorKeepsItsItemsUntilResume(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, attempts := f.engine(flow.Options{}), 0
		start(f, registerOneStep(e, func(ctx context.Context) error {
			if attempts++; attempts == 3 {
				return nil
			}
			return errors.Join(emitAll(ctx, fmt.Sprint(attempts)), mongostore.Permanent(errors.New("declined")))
		}), "r", 0)
		for _, want := range [][]string{{"s: 1"}, {"s: 2"}} {
			f.drain(e)
			require.Equal(t, want, keptOfFinished(f, "r"))
			require.NoError(t, e.Resume(f.ctx(), "r"))
		}
		f.drain(e)
		require.Empty(t, keptOfFinished(f, "r"))
	})
}

func TestCancelledStepKeepsItsItems(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, registerOneStep(e, func(ctx context.Context) error { return errors.Join(emitAll(ctx, "a"), errors.New("down")) }), "r", 0)
		f.drain(e)
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.drain(e)

		f.requireStatus(e, "r", "CANCELLED")
		require.Equal(t, []string{"s: a"}, keptOfFinished(f, "r"))
	})
}

// freezeAfterEmitting starts the run "r" in a process whose step emits the texts, loses its lease, and after a thaw calls then.
func freezeAfterEmitting(f *fixture, texts []string, then func(context.Context) error) *freezingProcess {
	p := newFreezingProcess(f)
	*internalsOf(p.Engine).StreamDelay = time.Millisecond
	start(f, registerOneStep(p.Engine, func(ctx context.Context) error {
		f.expectNoError(emitAll(ctx, texts...))
		p.freeze()
		return then(ctx)
	}), "r", 0)
	require.True(f.t, p.drainUntilFrozen(1))
	pollUntil(f, "the items are stored", func() bool { return len(f.describe(p.Engine, "r").Items) == len(texts) })
	return p
}

func TestFormerLeaseHolderCannotEmitAfterTheNewOne(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, before := range map[string][]string{"goes on emitting": {"a"}, "begins emitting": nil} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				p := freezeAfterEmitting(f, before, func(ctx context.Context) error { _ = emitAll(ctx, "stale"); return nil })
				e, gate := streamingEngine(f, flow.Options{}), newStepGate(f)
				registerOneStep(e, func(ctx context.Context) error {
					err := emitAll(ctx, "b")
					gate.pass()
					return errors.Join(err, emitAll(ctx, "c"))
				})
				f.run(e)
				r := follow(f, e, "r", 0)
				r.take(2*len(before) + 1)

				p.thaw()
				require.Empty(t, f.checkpoints(e, "r"), "a step whose items are not stored has no result")
				gate.open()

				require.Equal(t, []string{"c"}, r.rest())
				require.Equal(t, []string{"s: b c"}, keptTexts(f, r.items))
			})
		})
	}
}

func TestNewLeaseHolderContinuesAfterALateChunk(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		p := freezeAfterEmitting(f, []string{"a"}, func(ctx context.Context) error {
			return errors.Join(emitAll(ctx, "late"), errors.New("down"))
		})
		var once sync.Once
		client := clientWithCommandHook(f, "insert flow_checkpoints", func() { once.Do(p.thaw) })
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})
		registerOneStep(e, func(ctx context.Context) error { return emitAll(ctx, "b") })
		f.drain(e)

		require.Equal(t, []string{"a", "late", "discard 1", "b"}, follow(f, e, "r", 0).rest())
	})
}

func TestItemsAreThoseOfTheAttemptWhoseResultWins(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, c := range map[string]struct {
		winner, loser, want []string
		loserFails          bool
	}{
		"both emit":         {winner: []string{"a", "b"}, loser: []string{"x"}, want: []string{"s: a b"}},
		"winner is silent":  {loser: []string{"x"}},
		"loser is silent":   {winner: []string{"a"}, want: []string{"s: a"}},
		"loser is retrying": {winner: []string{"a"}, loser: []string{"x"}, want: []string{"s: a"}, loserFails: true},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				p := freezeAfterEmitting(f, c.winner, func(context.Context) error { return nil })
				e := f.engine(flow.Options{})
				registerOneStep(e, func(ctx context.Context) error {
					if err := emitAll(ctx, c.loser...); c.loserFails {
						return errors.Join(err, errors.New("down"))
					}
					p.thaw()
					return nil
				})
				f.drain(e)
				p.thaw()
				f.clock.RunFor(t, time.Second, e)

				require.Equal(t, c.want, keptOfFinished(f, "r"))
			})
		})
	}
}

func TestRetryAfterACrashThatEmitsNothingDiscardsTheItems(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		freezeAfterEmitting(f, []string{"a"}, func(context.Context) error { return nil })
		e := f.engine(flow.Options{})
		registerOneStep(e, func(context.Context) error { return nil })
		f.drain(e)

		require.Equal(t, []string{"a", "discard 1"}, follow(f, e, "r", 0).rest())
	})
}

func TestItemsOfAStepThatIsNeverRepeatedAreDiscarded(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		freezeAfterEmitting(f, []string{"a"}, func(context.Context) error { return nil })
		e := f.engine(flow.Options{})
		registerProcedure(e, "w", func(c *flow.Context) error { return say(c, "renamed", "b") })
		f.drain(e)

		require.Equal(t, []string{"renamed: b"}, keptOfFinished(f, "r"))
	})
}

func TestStepWhoseItemsCannotBeStoredHasNoResult(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e := f.engine(flow.Options{})
		require.NoError(t, e.Setup(f.ctx()))
		setValidator := func(validator bson.M) {
			command := bson.D{{Key: "collMod", Value: "flow_checkpoints"}, {Key: "validator", Value: validator}}
			require.NoError(t, f.client.Database(f.db).RunCommand(f.ctx(), command).Err())
		}
		setValidator(bson.M{"items": bson.M{"$exists": false}})
		attempts := 0
		start(f, registerOneStep(e, func(ctx context.Context) error {
			attempts++
			_ = emitAll(ctx, fmt.Sprint(attempts))
			return nil
		}, flow.StepOptions{MaxAttempts: 1}), "r", 0)
		f.drain(e)
		require.Empty(t, f.checkpoints(e, "r"))

		setValidator(bson.M{})
		f.clock.RunFor(t, time.Minute, e)

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, []string{fmt.Sprint("s: ", attempts)}, keptOfFinished(f, "r"))
	})
}

func TestTransactionEmitsOutsideItself(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, attempts := f.engine(flow.Options{}), 0
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			return flow.Transaction(c, "s", func(ctx context.Context) (int, error) {
				attempts++
				if err := emitAll(ctx, fmt.Sprint(attempts)); err != nil || attempts > 1 {
					return 0, err
				}
				return 0, errors.New("abort")
			})
		}), "r", 0)
		f.clock.RunFor(t, time.Second, e)

		require.Equal(t, []string{"1", "discard 1", "2"}, follow(f, e, "r", 0).rest())
	})
}

func TestTransactionThatSignalsItsOwnRunCanEmit(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for half of OpTimeout")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, OpTimeout: 4 * time.Second}, flow.Options{})
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			return flow.Transaction(c, "s", func(ctx context.Context) (int, error) {
				return 0, errors.Join(e.Signal(ctx, "r", "note", nil, ""), emitAll(ctx, "a"))
			})
		}), "r", 0)
		f.clock.RunFor(t, time.Minute, e)

		require.Equal(t, []string{"s: a"}, keptOfFinished(f, "r"))
	})
}

func TestInterruptedStepStoresItsLastItems(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Do(c, "s", func(ctx context.Context) error {
				if f.expectNoError(emitAll(ctx, "a")); c.RunID() == "cancelled" {
					f.expectNoError(e.Cancel(f.ctx(), c.RunID()))
				} else {
					f.expectNoError(e.Terminate(f.ctx(), c.RunID(), ""))
				}
				<-ctx.Done()
				return errors.Join(emitAll(ctx, "bye"), ctx.Err())
			}, flow.StepOptions{Interruptible: true})
		})
		for _, id := range []string{"cancelled", "terminated"} {
			start(f, w, id, 0)
			f.drain(e)
			require.Equal(t, []string{"s: a bye"}, keptOfFinished(f, id), id)
		}
	})
}

// registerTwoParts registers a workflow that emits "a", waits for the signal "go", and emits "b".
func registerTwoParts(e *flow.Engine) *flow.Workflow[int, int] {
	return registerProcedure(e, "w", func(c *flow.Context) error {
		return errors.Join(say(c, "first", "a"), awaitBareSignal(c, "go"), say(c, "second", "b"))
	})
}

// readInBackground returns a function that waits for the end of a stream, and returns its items and its error.
func readInBackground(ctx context.Context, e *flow.Engine, id string, after int64) (wait func() ([]flow.Item, error)) {
	var items []flow.Item
	var lastErr error
	var reading sync.WaitGroup
	reading.Go(func() {
		for item, err := range e.Stream(ctx, id, after) {
			if lastErr = err; err == nil {
				items = append(items, item)
			}
		}
	})
	return func() ([]flow.Item, error) { reading.Wait(); return items, lastErr }
}

func awaitWaitingReaders(f *fixture, e *flow.Engine, n int) {
	f.t.Helper()
	pollUntil(f, "the readers wait", func() bool { return internalsOf(e).WaitingReaders() == n })
}

func TestReconnectingReaderGetsTheLastAttemptOfAKilledWriter(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		texts := make([]string, 10_000)
		for i := range texts {
			texts[i] = fmt.Sprint(i)
		}
		proxy := mongotest.NewProxy(t, f.server.Addr(t))
		p, gate := newFreezingProcessOn(f, mongotest.Connect(t, proxy.URI(), mongotest.Through(proxy)), 1), newStepGate(f)
		*internalsOf(p.Engine).StreamDelay = time.Millisecond
		start(f, registerOneStep(p.Engine, func(ctx context.Context) error {
			f.expectNoError(emitAll(ctx, texts[:4000]...))
			p.frozen <- struct{}{}
			gate.pass()
			return emitAll(ctx, texts[4000:]...)
		}), "r", 0)
		require.True(t, p.drainUntilFrozen(1))
		var items []flow.Item
		var position int64
		reconnect := func(n int) {
			r := follow(f, f.engine(flow.Options{}), "r", position)
			r.items = items
			r.take(n)
			items = r.items
			position = items[len(items)-1].Position
		}
		reconnect(1234)

		cutCommandsTo(proxy, "insert flow_checkpoints") // the writer dies with a full buffer
		gate.open()
		e := streamingEngine(f, flow.Options{})
		registerOneStep(e, func(ctx context.Context) error { return emitAll(ctx, texts...) })
		f.run(e)
		for range 3 {
			reconnect(3001)
		}
		proxy.OnRequest(func(*mongotest.Message) mongotest.Action { return mongotest.Pass })
		p.thaw()

		r := follow(f, e, "r", position)
		r.items = items
		r.rest()
		require.Equal(t, []string{"s: " + strings.Join(texts, " ")}, keptTexts(f, r.items))
	})
}

func TestChunkWhoseReplyIsLostIsStoredOnce(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, proxy := engineBehindProxy(f, flow.Options{})
		start(f, registerOneStep(e, func(ctx context.Context) error {
			proxy.OnReply(mongotest.Once(mongotest.Cut, "insert"))
			return emitAll(ctx, "a", "b")
		}), "r", 0)
		mongotest.DrainDespiteCut(t, e.Drain)

		require.Equal(t, []string{"a", "b"}, follow(f, e, "r", 0).rest())
	})
}

func TestFormerLeaseHolderCannotEmitAfterASilentRetry(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		p := newFreezingProcess(f)
		*internalsOf(p.Engine).StreamMaxPause = time.Nanosecond
		workflow := func(step func(context.Context) error) func(*flow.Context) error {
			return func(c *flow.Context) error { return errors.Join(say(c, "first", "a"), flow.Do(c, "s", step)) }
		}
		start(f, registerProcedure(p.Engine, "w", workflow(func(ctx context.Context) error { p.freeze(); return emitAll(ctx, "stale") })), "r", 0)
		require.True(t, p.drainUntilFrozen(1))
		e := f.engine(flow.Options{})
		registerProcedure(e, "w", workflow(func(context.Context) error { return nil }))
		f.drain(e)

		p.thaw()

		require.Equal(t, []string{"a"}, follow(f, e, "r", 0).rest())
	})
}

func TestEmitWaitsWhileTheBufferIsFull(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const itemBytes, count = 100 << 10, 30
		var emitted, stored atomic.Int64
		client := clientWithCommandHook(f, "insert flow_checkpoints", func() {
			assert.LessOrEqual(t, (emitted.Load()-3*stored.Load())*itemBytes, int64(1<<20+itemBytes))
			stored.Add(1) // a chunk has up to three items
		})
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})
		*internalsOf(e).StreamDelay = time.Hour
		start(f, registerOneStep(e, func(ctx context.Context) (err error) {
			for range count {
				err = errors.Join(err, flow.Emit(ctx, strings.Repeat("x", itemBytes)))
				emitted.Add(1)
			}
			return err
		}), "r", 0)
		f.drain(e)

		require.Len(t, follow(f, e, "r", 0).rest(), count)
	})
}

func TestItemsShareOneWrite(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, rec := engineWithRecorder(f, flow.Options{})
		*internalsOf(e).StreamDelay = time.Hour
		start(f, registerOneStep(e, func(ctx context.Context) error { return emitAll(ctx, make([]string, 1000)...) }), "r", 0)
		f.drain(e)

		require.Len(t, commandsTo(rec, "insert flow_checkpoints"), 2, "the chunk and the checkpoint")
	})
}

func TestIdleReadersShareOneCommandASecond(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const readers = 20
		e := f.engine(flow.Options{})
		w := registerTwoParts(e)
		for i := range readers / 2 {
			if start(f, w, fmt.Sprint(i), 0); i == readers/4 { // the later runs have no log
				f.drain(e)
			}
		}
		reader, rec := engineWithRecorder(f, flow.Options{})
		*internalsOf(reader).StreamIdleAfter = time.Nanosecond
		ctx, cancel := context.WithCancel(f.ctx())
		var waits []func() ([]flow.Item, error)
		for i := range readers {
			waits = append(waits, readInBackground(ctx, reader, fmt.Sprint(i/2), 0))
		}
		awaitWaitingReaders(f, reader, readers)

		began := time.Now()
		rec.Reset()
		pollUntil(f, "two polls are sent", func() bool { return len(rec.Commands()) >= 2 })
		names := rec.Names()
		require.LessOrEqual(t, len(names), 1+int(time.Since(began).Seconds()+0.5), "%v", names)
		require.Equal(t, []string{"aggregate"}, slices.Compact(names))

		cancel()
		for _, wait := range waits {
			_, err := wait()
			require.ErrorIs(t, err, context.Canceled)
		}
	})
}

func TestStalledConsumerDelaysNoOtherReader(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			err := errors.Join(say(c, "first", "a"), awaitBareSignal(c, "go"))
			for i := range 10 {
				err = errors.Join(err, say(c, fmt.Sprint(i), "b"))
			}
			return errors.Join(err, awaitBareSignal(c, "go"))
		}), "r", 0)
		f.drain(e)
		stalled, other := follow(f, e, "r", 0), follow(f, e, "r", 0)
		stalled.take(1)
		other.take(1)

		require.NoError(t, e.Signal(f.ctx(), "r", "go", nil, ""))
		f.drain(e)

		require.Len(t, other.take(10), 10)
		require.Len(t, stalled.take(10), 10)
	})
}

func TestStreamKeepsWaitingWhileTheServerIsUnavailable(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, registerTwoParts(e), "r", 0)
		f.drain(e)
		reader, proxy := engineBehindProxy(f, flow.Options{})
		wait := readInBackground(f.ctx(), reader, "r", 0)
		awaitWaitingReaders(f, reader, 1)

		var cuts atomic.Int64
		proxy.OnRequest(func(*mongotest.Message) mongotest.Action {
			if cuts.Add(1) <= 4 { // more than the driver retries
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		require.NoError(t, e.Signal(f.ctx(), "r", "go", nil, ""))
		f.drain(e)

		items, err := wait()
		require.NoError(t, err)
		require.Equal(t, []string{"a", "b"}, textsOf(f, items))
	})
}

func TestStreamReportsThatItsRunWasDeleted(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerTwoParts(e)
		for _, id := range []string{"deleted", "replaced"} {
			start(f, w, id, 0)
			f.drain(e)
			r := follow(f, f.engine(flow.Options{}), id, 0)
			r.take(1)

			require.NoError(t, errors.Join(e.Terminate(f.ctx(), id, ""), e.Delete(f.ctx(), id)))
			if id == "replaced" {
				start(f, w, id, 0)
				f.drain(e)
			}

			require.ErrorIs(t, r.err(), mongostore.ErrNotFound, id)
		}
	})
}

func TestDamagedChunkEndsOnlyItsOwnStream(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, reader := f.engine(flow.Options{}), f.engine(flow.Options{})
		w := registerTwoParts(e)
		start(f, w, "damaged", 0)
		start(f, w, "intact", 0)
		f.drain(e)
		*internalsOf(reader).StreamIdleAfter = time.Nanosecond
		damaged, intact := readInBackground(f.ctx(), reader, "damaged", 0), readInBackground(f.ctx(), reader, "intact", 0)
		awaitWaitingReaders(f, reader, 2)

		coll := f.client.Database(f.db).Collection("flow_checkpoints")
		var chunk struct {
			ID bson.D `bson:"_id"`
		}
		require.NoError(t, coll.FindOne(f.ctx(), bson.M{"_id.run": "damaged", "_id.name": positionOf(f, "damaged", 1)}).Decode(&chunk))
		chunk.ID[2].Value = positionOf(f, "damaged", 2)
		_, err := coll.InsertOne(f.ctx(), chunk)
		require.NoError(t, err)

		_, err = damaged()
		require.ErrorIs(t, err, mongostore.ErrDamaged)
		require.NoError(t, e.Signal(f.ctx(), "intact", "go", nil, ""))
		f.drain(e)
		items, err := intact()
		require.NoError(t, err)
		require.Len(t, items, 2)
	})
}

func TestStreamNeedsOnlyTheFindAction(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server with authentication")
	node := mongotest.Start(t, mongotest.Options{Args: []string{"--auth"}}).Node(0)
	userURI := func(name string) string {
		return strings.Replace(node.URI(), "mongodb://", "mongodb://"+name+":secret@", 1) + "&authSource=admin"
	}
	newUser := func(name string, role any) bson.D {
		return bson.D{{Key: "createUser", Value: name}, {Key: "pwd", Value: "secret"}, {Key: "roles", Value: bson.A{role}}}
	}
	require.NoError(t, node.Client().Database("admin").RunCommand(t.Context(), newUser("root", "root")).Err())
	f := &fixture{t: t, client: mongotest.Connect(t, userURI("root")), db: "shop", clock: new(mongostoretest.Clock)}
	require.NoError(t, f.client.Database("admin").RunCommand(t.Context(), newUser("reader", bson.M{"role": "read", "db": "shop"})).Err())
	e := f.engine(flow.Options{})
	start(f, registerTwoParts(e), "r", 0)
	f.drain(e)
	reader := f.engineOn(mongotest.Connect(t, userURI("reader")), mongostore.Config{}, flow.Options{})
	wait := readInBackground(f.ctx(), reader, "r", 0)
	awaitWaitingReaders(f, reader, 1)

	require.NoError(t, e.Signal(f.ctx(), "r", "go", nil, ""))
	f.drain(e)

	items, err := wait()
	require.NoError(t, err)
	require.Equal(t, []string{"a", "b"}, textsOf(f, items))
}

func TestSlowReaderDoesNotEndInTheMiddleOfAnAttempt(t *testing.T) {
	for _, how := range []string{"resume", "rerun"} {
		t.Run(how, func(t *testing.T) {
			mongotest.SkipIfShort(t, "stores more than a page of chunks")
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e, gate := streamingEngine(f, flow.Options{}), newStepGate(f)
				var again atomic.Bool
				w := registerProcedure(e, "w", func(c *flow.Context) error {
					for i := 0; i < 200 && (!again.Load() || how != "rerun"); i++ { // one page, as 10 s of tokens would be
						_ = say(c, fmt.Sprint(i), "x")
					}
					return flow.Do(c, "last", func(ctx context.Context) error {
						if !again.Load() {
							return errors.Join(emitAll(ctx, "failed"), mongostore.Permanent(errors.New("declined")))
						}
						err := emitAll(ctx, "half")
						gate.pass()
						return errors.Join(err, emitAll(ctx, "rest"))
					})
				})
				start(f, w, "r", 0)
				f.drain(e)
				r := follow(f, f.engine(flow.Options{}), "r", 0)
				r.take(1)
				again.Store(true)
				if how == "resume" {
					require.NoError(t, e.Resume(f.ctx(), "r"))
				} else {
					_, err := w.Start(f.ctx(), "r", 0, flow.StartOptions{Rerun: true})
					require.NoError(t, err)
				}
				f.run(e)
				pollUntil(f, "half is stored", func() bool {
					items := textsOf(f, f.describe(e, "r").Items)
					return len(items) > 0 && items[len(items)-1] == "half"
				})
				for text := ""; text != "half"; {
					text = r.take(1)[0]
				}
				gate.open()
				require.Equal(t, []string{"rest"}, r.rest())
			})
		})
	}
}

func TestItemsOfAnAttemptThatLosesToAFinalErrorAreDiscarded(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		p := freezeAfterEmitting(f, []string{"a"}, func(context.Context) error { return mongostore.Permanent(errors.New("declined")) })
		e := f.engine(flow.Options{})
		registerOneStep(e, func(ctx context.Context) error { err := emitAll(ctx, "x"); p.thaw(); return err })
		f.drain(e)
		f.requireStatus(e, "r", "FAILED")
		require.Empty(t, keptOfFinished(f, "r"))
	})
}

func TestItemsAreDiscardedAlthoughAnInterceptorRejectsAnAttempt(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, c := range map[string]struct {
		maxAttempts, resumes int
		want                 []string
	}{"between resumes": {1, 2, []string{"s: 3"}}, "last retry": {2, 0, nil}} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				calls := 0
				e := f.engine(flow.Options{Interceptor: func(ctx context.Context, _ flow.StepInfo, next func(context.Context) error) error {
					if calls++; calls == 2 {
						return errors.New("the circuit is open")
					}
					return next(ctx)
				}})
				start(f, registerOneStep(e, func(ctx context.Context) error {
					if err := emitAll(ctx, fmt.Sprint(calls)); calls > 1 {
						return err
					}
					return errors.New("down")
				}, flow.StepOptions{MaxAttempts: c.maxAttempts}), "r", 0)
				f.clock.RunFor(t, time.Minute, e)
				for range c.resumes {
					require.NoError(t, e.Resume(f.ctx(), "r"))
					f.drain(e)
				}
				require.Equal(t, c.want, keptOfFinished(f, "r"))
			})
		})
	}
}

func TestAttemptIsDiscardedOnce(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, calls := f.engine(flow.Options{}), 0
		start(f, registerOneStep(e, func(ctx context.Context) error {
			switch calls++; calls {
			case 1:
				return errors.Join(emitAll(ctx, "a"), mongostore.Permanent(errors.New("declined")))
			case 2, 3, 4:
				return errors.New("down")
			}
			return nil
		}), "r", 0)
		f.drain(e)
		require.NoError(t, e.Resume(f.ctx(), "r"))
		f.clock.RunFor(t, time.Minute, e)
		require.Equal(t, []string{"a", "discard 1"}, follow(f, e, "r", 0).rest())
	})
}

func TestDelayedChunkOfAFormerHolderIsNotKept(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var p *freezingProcess
		var once sync.Once
		p = newFreezingProcessOn(f, clientWithCommandHook(f, "insert flow_checkpoints", func() { once.Do(p.freeze) }), 1)
		start(f, registerOneStep(p.Engine, func(ctx context.Context) error {
			return errors.Join(emitAll(ctx, "stale"), errors.New("down"))
		}), "r", 0)
		require.True(t, p.drainUntilFrozen(1))
		e := f.engine(flow.Options{})
		registerOneStep(e, func(context.Context) error { return nil })
		f.drain(e)
		f.requireStatus(e, "r", "DONE")
		p.thaw()
		require.Empty(t, keptOfFinished(f, "r"))
	})
}

func TestShortOutageDoesNotRepeatAStep(t *testing.T) {
	for _, mode := range []string{"first item", "first item of the activation"} {
		t.Run(mode, func(t *testing.T) {
			mongotest.SkipIfShort(t, "waits for a timeout")
			onAnyServer(t, func(t *testing.T, f *fixture) {
				proxy := mongotest.NewProxy(t, f.server.Addr(t))
				cfg := mongostore.Config{Clock: f.clock, OpTimeout: time.Second}
				e := f.engineOn(mongotest.Connect(t, proxy.URI(), mongotest.Through(proxy)), cfg, flow.Options{})
				var until, calls atomic.Int64
				proxy.OnRequest(func(*mongotest.Message) mongotest.Action {
					if time.Now().UnixNano() < until.Load() {
						return mongotest.Cut
					}
					return mongotest.Pass
				})
				start(f, registerProcedure(e, "w", func(c *flow.Context) error {
					if mode == "first item of the activation" {
						_ = errors.Join(say(c, "before", "a"), flow.Sleep(c, "nap", time.Second))
					}
					return flow.Do(c, "s", func(ctx context.Context) error {
						if calls.Add(1) == 1 {
							until.Store(time.Now().Add(3 * time.Second).UnixNano())
						}
						return emitAll(ctx, "charged")
					})
				}), "r", 0)
				other := f.engine(flow.Options{})
				pollUntil(f, "the run is done", func() bool {
					_, _ = e.Drain(f.ctx())
					f.clock.Advance(10 * time.Second)
					return f.describe(other, "r").Summary.Status == "DONE"
				})
				require.EqualValues(t, 1, calls.Load())
			})
		})
	}
}

func TestTransactionThatSignalsItsRunCanFillTheBuffer(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for a timeout")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, calls := f.engineOn(f.client, mongostore.Config{Clock: f.clock, OpTimeout: 2 * time.Second}, flow.Options{}), 0
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			return flow.Transaction(c, "s", func(ctx context.Context) (int, error) {
				if err := e.Signal(ctx, "r", "note", nil, ""); err != nil {
					return 0, err // conflicts with the stream's creation do not count, because their number depends on the server's speed
				}
				if calls++; calls > 4 {
					return 0, mongostore.Permanent(errors.New("four attempts have made no progress"))
				}
				big := strings.Repeat("x", 600<<10)
				return 0, emitAll(ctx, big, big, "end")
			})
		}), "r", 0)
		f.clock.RunFor(t, 2*time.Minute, e)
		f.requireStatus(e, "r", "DONE")
	})
}

func TestReadersKeepTheStoredAttemptsOfConcurrentSteps(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		engine := func() *flow.Engine { return f.engineOn(f.client, mongostore.Config{}, flow.Options{}) }
		e, other := engine(), engine()
		var calls atomic.Int64
		w := flow.Register(e, "w", func(c *flow.Context, _ int) ([]string, error) {
			return flow.Map(c, "m", make([]int, 24), 6, func(c *flow.Context, i, _ int) (string, error) {
				opts := flow.StepOptions{MayRepeatAfterCrash: i%2 == 0, Interruptible: i%3 == 0, Backoff: func(int) time.Duration { return 0 }}
				return flow.Step(c, fmt.Sprint(i), func(ctx context.Context) (string, error) {
					n := calls.Add(1)
					text := fmt.Sprint(n, strings.Repeat("x", int(n%5)*40_000))
					if err := emitAll(ctx, text, "b", "c"); err != nil || n%3 == 0 {
						return "", errors.Join(err, errors.New("down"))
					}
					return fmt.Sprint(i, ": ", text, " b c"), nil
				}, opts)
			})
		})
		var wg sync.WaitGroup
		for i := range 4 {
			id := fmt.Sprint("r", i)
			h := start(f, w, id, 0)
			for _, reader := range []*flow.Engine{e, other, other} {
				wg.Go(func() {
					var items []flow.Item
					for item, err := range reader.Stream(f.ctx(), id, 0) {
						f.expectNoError(err)
						items = append(items, item)
						assert.EqualValues(t, len(items), item.Position-items[0].Position+1)
					}
					want, err := h.Result(f.ctx())
					f.expectNoError(err)
					assert.ElementsMatch(t, want, keptTexts(f, items))
				})
			}
		}
		f.run(e)
		wg.Wait()
	})
}

func registerEcho(e *flow.Engine) *flow.Workflow[[]string, int] {
	return flow.Register(e, "w", func(c *flow.Context, texts []string) (int, error) { return 0, say(c, "s", texts...) })
}

func TestRerunContinuesThePositionsAndHidesEarlierItems(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerEcho(e)
		for _, texts := range [][]string{{}, {"a", "b"}, {}, {"c"}} {
			_, err := w.Start(f.ctx(), "r", texts, flow.StartOptions{Rerun: true})
			require.NoError(t, err)
			f.drain(e)

			require.Equal(t, texts, follow(f, e, "r", 0).rest())
			require.Equal(t, texts, follow(f, e, "r", -5).rest())
			require.Equal(t, texts, textsOf(f, f.describe(e, "r").Items))
		}
		require.Equal(t, []string{"b", "c"}, follow(f, e, "r", positionOf(f, "r", 1)).rest(), "a reconnecting reader skips nothing")

		require.NoError(t, e.Delete(f.ctx(), "r"))
		require.Zero(t, countStoredCheckpoints(f, "r"))
	})
}

func TestRerunInATransactionKeepsTheLog(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerEcho(e)
		start(f, w, "r", []string{"a", "b"})
		f.drain(e)
		session, err := f.client.StartSession()
		require.NoError(t, err)
		defer session.EndSession(f.ctx())

		_, err = session.WithTransaction(f.ctx(), func(ctx context.Context) (any, error) {
			return w.Start(ctx, "r", []string{"c"}, flow.StartOptions{Rerun: true})
		})
		require.NoError(t, err)
		f.drain(e)

		require.Equal(t, []string{"c"}, follow(f, e, "r", 0).rest())
		require.Equal(t, []string{"b", "c"}, follow(f, e, "r", positionOf(f, "r", 1)).rest())
	})
}

func TestRerunHidesTheLateItemsOfATerminatedRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, calls := streamingEngine(f, flow.Options{}), 0
		var w *flow.Workflow[int, int]
		w = registerOneStep(e, func(ctx context.Context) error {
			if calls++; calls > 1 {
				return emitAll(ctx, "new")
			}
			f.expectNoError(emitAll(ctx, "old"))
			pollUntil(f, "the item is stored", func() bool { return countChunks(f, "r") == 1 })
			f.expectNoError(e.Terminate(f.ctx(), "r", ""))
			_, err := w.Start(f.ctx(), "r", 0, flow.StartOptions{Rerun: true})
			return errors.Join(err, emitAll(ctx, "late"))
		})
		start(f, w, "r", 0)
		f.drain(e)

		require.Equal(t, []string{"late", "new"}, follow(f, e, "r", positionOf(f, "r", 1)).rest())
		require.Equal(t, []string{"new"}, follow(f, e, "r", 0).rest())
		require.Equal(t, []string{"new"}, follow(f, e, "r", -5).rest())
		require.Equal(t, []string{"new"}, textsOf(f, f.describe(e, "r").Items))
	})
}

// registerEndless registers a workflow whose generations each emit their number, and then wait for the signal "go".
func registerEndless(e *flow.Engine) *flow.Workflow[int, int] {
	return flow.Register(e, "endless", func(c *flow.Context, n int) (int, error) {
		if err := errors.Join(say(c, "s", fmt.Sprint(n)), awaitBareSignal(c, "go")); err != nil {
			return 0, err
		}
		return 0, flow.ContinueAsNew(n + 1)
	})
}

func continueEndless(f *fixture, e *flow.Engine, id string) {
	f.t.Helper()
	require.NoError(f.t, e.Signal(f.ctx(), id, "go", nil, ""))
	f.drain(e)
}

func TestLogIsDeletedWithItsRun(t *testing.T) {
	for name, remove := range map[string]func(*fixture, *flow.Engine) error{
		"Delete": func(f *fixture, e *flow.Engine) error { return e.Delete(f.ctx(), "r") },
		"Purge": func(f *fixture, e *flow.Engine) error {
			_, err := e.Store().Purge(f.ctx(), mongostore.PurgeOptions{FinishedBefore: f.clock.Now().Add(time.Second)})
			return err
		},
		"scan after a crash in Delete": func(f *fixture, e *flow.Engine) error {
			err := e.Store().Delete(f.ctx(), "r", f.describe(e, "r").Summary.Version)
			ageBeyondTheMark(f, e)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e := f.engine(flow.Options{Retention: time.Hour})
				start(f, registerEndless(e), "r", 1)
				continueEndless(f, e, "r")
				require.NoError(t, e.Terminate(f.ctx(), "r", ""))
				require.Equal(t, 2, countChunks(f, "r"))

				require.NoError(t, remove(f, e))

				requireRunDeleted(f, e, "r")
			})
		})
	}
}

func TestScanDeletesTheLogOfAnEarlierRunWithTheSameID(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: time.Hour})
		w := registerEndless(e)
		start(f, w, "r", 1)
		f.drain(e)
		require.NoError(t, e.Terminate(f.ctx(), "r", ""))
		require.NoError(t, e.Store().Delete(f.ctx(), "r", f.describe(e, "r").Summary.Version))
		start(f, w, "r", 7)
		f.drain(e)

		ageBeyondTheMark(f, e)

		require.Equal(t, 1, countChunks(f, "r"))
		require.Equal(t, []string{"7"}, follow(f, e, "r", 0).take(1))
	})
}

func TestEndlessRunKeepsOnlyRecentItemsAndItsPositions(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: 150 * time.Minute})
		start(f, registerEndless(e), "r", 1)
		f.drain(e)
		behind := follow(f, f.engine(flow.Options{}), "r", 0)
		behind.take(1)
		for range 6 {
			f.clock.Advance(time.Hour)
			continueEndless(f, e, "r")
		}

		require.Equal(t, 3, countChunks(f, "r"))
		require.Equal(t, []string{"5", "6", "7"}, follow(f, e, "r", 0).take(3))
		require.Equal(t, []string{"5"}, follow(f, e, "r", -5).take(1))
		require.Equal(t, []string{"5"}, follow(f, e, "r", positionOf(f, "r", 4)).take(1))
		require.ErrorIs(t, follow(f, e, "r", positionOf(f, "r", 3)).err(), flow.ErrItemsExpired)
		require.ErrorIs(t, behind.err(), flow.ErrItemsExpired)

		f.clock.Advance(fullScanInterval)
		f.drain(e)
		require.Equal(t, 1, countChunks(f, "r"), "the scan trims a log without a writer")
		r := follow(f, e, "r", positionOf(f, "r", 7))
		continueEndless(f, e, "r")
		require.Equal(t, []string{"8"}, r.take(1))
		require.Equal(t, positionOf(f, "r", 8), r.items[0].Position)
	})
}

func TestNegativeRetentionKeepsAllItems(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: -1})
		start(f, registerEndless(e), "r", 1)
		continueEndless(f, e, "r")
		f.clock.Advance(100 * 24 * time.Hour)
		continueEndless(f, e, "r")

		require.Equal(t, []string{"1", "2", "3"}, follow(f, e, "r", 0).take(3))
	})
}

func TestPositionOfADeletedStreamHasExpired(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := flow.Register(e, "w", func(c *flow.Context, n int) (int, error) {
			return 0, errors.Join(say(c, "s", make([]string, n)...), awaitBareSignal(c, "go"))
		})
		start(f, w, "r", 50)
		continueEndless(f, e, "r")
		saved := positionOf(f, "r", 50)
		require.Empty(t, follow(f, e, "r", saved).rest())
		require.NoError(t, e.Delete(f.ctx(), "r"))
		start(f, w, "r", 20)
		continueEndless(f, e, "r")

		require.ErrorIs(t, follow(f, e, "r", saved).err(), flow.ErrItemsExpired, "finished")
		require.NoError(t, e.Delete(f.ctx(), "r"))
		start(f, w, "r", 20)
		require.ErrorIs(t, follow(f, e, "r", saved).err(), flow.ErrItemsExpired, "before the first item")
		f.drain(e)
		require.ErrorIs(t, follow(f, e, "r", positionOf(f, "r", 21)).err(), flow.ErrItemsExpired, "unfinished")
		require.Len(t, follow(f, e, "r", 0).take(20), 20)
	})
}

func TestOlderStreamKeepsItsPositions(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerEcho(e)
		start(f, w, "r", []string{"a", "b"})
		older := `"stream":{"origin":"` + bson.NewObjectID().Hex() + `"},"generation":` // has no start
		data := bson.M{"$replaceOne": bson.M{"input": "$data", "find": `"generation":`, "replacement": older}}
		_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), "r", bson.A{bson.M{"$set": bson.M{"data": data}}})
		require.NoError(t, err)
		f.drain(e)
		_, err = w.Start(f.ctx(), "r", []string{"c"}, flow.StartOptions{Rerun: true})
		require.NoError(t, err)
		f.drain(e)

		r := follow(f, e, "r", 1)
		require.Equal(t, []string{"b", "c"}, r.rest())
		require.EqualValues(t, 3, r.items[1].Position)
	})
}

func TestPositionOfADeletedStreamSkipsNoItemOfANewRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerEcho(e)
		start(f, w, "r", []string{"a", "b"})
		f.drain(e)
		saved := f.describe(e, "r").Items[1].Position
		require.NoError(t, e.Delete(f.ctx(), "r"))
		start(f, w, "r", []string{"c", "d", "e"})
		f.drain(e)

		for _, after := range []int64{saved, 2} { // the positions of an older stream begin at 1
			err := follow(f, e, "r", after).err()
			require.ErrorIs(t, err, flow.ErrItemsExpired)
			require.ErrorContains(t, err, "is not from the current stream")
		}
		first := f.describe(e, "r").Items[0].Position
		require.Less(t, first, int64(1<<53), "JavaScript would round it")
		require.Equal(t, []string{"c", "d", "e"}, follow(f, e, "r", first-1).rest())
		require.Equal(t, []string{"d", "e"}, follow(f, e, "r", first).rest())
	})
}
