package flow_test

import (
	"context"
	"errors"
	"fmt"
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
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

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
		reconnect := func(n int) {
			r := follow(f, f.engine(flow.Options{}), "r", int64(len(items)))
			r.items = items
			r.take(n)
			items = r.items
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

		r := follow(f, e, "r", int64(len(items)))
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
		require.NoError(t, coll.FindOne(f.ctx(), bson.M{"_id.run": "damaged", "_id.name": 1}).Decode(&chunk))
		chunk.ID[2].Value = int64(2)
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
