package flow_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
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

// textsOf returns the value of each item, or "discard <attempt>".
func textsOf(f *fixture, items []flow.Item) []string {
	f.t.Helper()
	texts := make([]string, len(items))
	for i, item := range items {
		if texts[i] = fmt.Sprint("discard ", item.Attempt); !item.Discard {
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
