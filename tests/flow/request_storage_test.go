package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestRequestsSurviveACrashAtEachWrite(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	mongostoretest.CrashAfterEachWrite(t, func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		e := storetest.NewEngine(t, storetest.New(t, client, mongostore.Config{Database: db, Clock: clock}), flow.Options{})
		w := flow.Register(e, "w", func(c *flow.Context, sum int) (int, error) {
			err := flow.Answer(c, "add", 0, func(n int) int {
				sum, _ = flow.Step(c, "add", func(context.Context) (int, error) { return sum + n, nil })
				c.SetState(sum)
				return sum
			})
			return 0, errors.Join(err, flow.ContinueAsNew(sum))
		})
		start := func(ctx context.Context) error { _, err := w.Start(ctx, "r", 0); return err }
		send := func(key string) func(context.Context) error {
			return func(ctx context.Context) error { return askUntilStored(ctx, e, key, 5) }
		}
		return mongostoretest.App{
			Relays: []mongostoretest.Relay{e}, Steps: []func(context.Context) error{start, send("a"), send("a"), send("b")},
			Outcome: func(ctx context.Context) (any, error) {
				var got [3]int
				_, err := e.State(ctx, "r", &got[0])
				if err = errors.Join(err, e.Ask(ctx, "r", "add", 1, "a", &got[1]), e.Ask(ctx, "r", "add", 1, "b", &got[2])); err == nil {
					assert.Equal(t, [3]int{10, 5, 10}, got)
				}
				return got, err
			},
		}
	})
}

// askUntilStored sends a request, and stops waiting for its reply once the run has it.
func askUntilStored(ctx context.Context, e *flow.Engine, key string, payload any) error {
	var asking sync.WaitGroup
	defer asking.Wait()
	askCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	asking.Go(func() { _ = e.Ask(askCtx, "r", "add", payload, key, nil) })
	for ; ; time.Sleep(2 * time.Millisecond) {
		if isStored, err := e.Store().IsProcessed(ctx, "r", key); isStored || err != nil {
			return err
		}
	}
}

func TestRunKeeps100RepliesAndThoseOfTheLastMinute(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(addForever)
		for i := 1; i <= 102; i++ {
			r.send(fmt.Sprint(i), 1)
		}
		r.drain(r.e)
		r.clock.Advance(time.Minute)
		r.signalAndDrain("add")
		r.requireReply("1", 1)

		r.clock.Advance(time.Second)
		r.signalAndDrain("add")

		require.ErrorIs(t, r.askAgain("2", nil), flow.ErrNoReply)
		r.requireReply("3", 3)
		r.drain(r.e)
		require.Equal(t, 104, r.state())
	})
}

// replyAtLength answers each request with 64,000 bytes that double in the snapshot.
func replyAtLength(c *flow.Context, _ int) (_ int, err error) {
	for err == nil {
		err = flow.Answer(c, "add", 0, func(int) string { return strings.Repeat(`"`, 32_000) })
	}
	return 0, err
}

func TestRunKeepsOneMiBOfReplies(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(replyAtLength)
		for i := range 17 {
			r.send(fmt.Sprint(i), 1)
		}
		r.drain(r.e)

		require.ErrorIs(t, r.askAgain("0", nil), flow.ErrNoReply)
		require.NoError(t, r.askAgain("1", nil))
	})
}

// The members in this test pin docs/storage-format.md. The run no longer remembers their keys in any other way.
func TestStoredRequestsDeduplicateAndAreLimited(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(addForever)
		const at = "2024-01-01T00:00:00Z"
		requests := []map[string]any{
			{"key": "a", "name": "add", "signal": 1, "answered_at": at, "reply": map[string]any{"json": "5"}},
			{"key": "b", "name": "add", "signal": 2, "answered_at": at, "failure": "rejected", "error": "bad"},
			{"key": "c", "name": "add", "signal": 3, "answered_at": at, "failure": "unread"},
			{"key": "d", "name": "add", "signal": 4, "answered_at": at, "failure": "bad_reply"},
		}
		for i := range 1000 {
			requests = append(requests, map[string]any{"key": fmt.Sprint(i), "name": "add", "signal": i + 5})
		}
		patchSnapshot(r.fixture, r.e, "r", func(run map[string]any) { run["requests"], run["published"] = requests, map[string]any{"json": "7"} })

		require.Equal(t, 7, r.state())
		r.requireReply("a", 5)
		for key, want := range map[string]error{
			"b": mongostore.ErrInvalid, "c": flow.ErrFinished, "d": flow.ErrNoReply, "new": flow.ErrTooManySignals,
		} {
			require.ErrorIs(t, r.askAgain(key, nil), want)
		}
	})
}

func TestCodecCoversStateAndReplies(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.caller = engineWithCodec(r.fixture, newSealingCodec(t, 1))
		r.deployOn(r.caller, func(c *flow.Context, _ int) (int, error) {
			flow.Now(c, "begun")
			return 0, flow.Answer(c, "add", 0, func(in string) string { c.SetState(in + " state"); return in + " reply" })
		})
		start(r.fixture, r.w, "r", 0)
		r.send("a", "secret")
		r.drain(r.e)

		var state, reply string
		_, err := r.caller.State(r.ctx(), "r", &state)
		require.NoError(t, errors.Join(err, r.askAgain("a", &reply)))
		require.Equal(t, "secret state, secret reply", state+", "+reply)
		require.NotContains(t, rawDatabaseContents(r.fixture), "secret")
	})
}

func TestRequestAfter10000Checkpoints(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(addForever)
		generation, err := bson.ObjectIDFromHex(fmt.Sprint(snapshotFields(r.fixture, r.e, "r")["generation"]))
		require.NoError(t, err)
		var checkpoints []bson.M
		for i := 1; i <= 10_000; i++ {
			id := bson.D{{Key: "gen", Value: generation}, {Key: "run", Value: "r"}, {Key: "name", Value: fmt.Sprint("signal add#", i)}}
			checkpoints = append(checkpoints, bson.M{"_id": id, "kind": "signal", "data": "1", "signal": i, "seq": i})
		}
		_, err = r.client.Database(r.db).Collection("flow_checkpoints").InsertMany(r.ctx(), checkpoints)
		require.NoError(t, err)
		patchSnapshot(r.fixture, r.e, "r", func(run map[string]any) { run["last_signal"] = 10_000 })

		r.send("a", 5)
		r.drain(r.e)

		r.requireReply("a", 10_005)
		require.Equal(t, 10_005, r.state())
	})
}
