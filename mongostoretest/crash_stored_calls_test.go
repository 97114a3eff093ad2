package mongostoretest_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// TestCrashNeverBlocksASaga checks that no crash leaves stored calls that unchanged code would miss.
func TestCrashNeverBlocksASaga(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "runs a workflow about 90 times")
	const want = "kid DONE, r CANCELLED; book deposit, book room, book seat, kid pack, r quote 7, release room as #room, release seat as #seat"
	effects, logs, trials := &journal{byKey: map[string]string{}}, new(mongotest.LogBuffer), 0
	mongostoretest.CrashAfterEachWrite(t, func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		t.Cleanup(effects.reset)
		store, err := mongostore.New(client, mongostore.Config{Database: db, Clock: clock, Logger: slog.New(slog.NewTextHandler(logs, nil))})
		require.NoError(t, err)
		engine, err := flow.New(store, flow.Options{})
		require.NoError(t, err)
		s := scene{effects, engine, clock}
		outcome := func(ctx context.Context) (any, error) {
			var reply int
			if err := s.askForQuote(ctx, &reply); err != nil {
				return nil, err
			}
			got, err := s.outcome(ctx)
			require.Equal(t, want, got) // so that the trial without a crash is checked too
			require.Equal(t, 700, reply)
			require.NotContains(t, logs.String(), "a bug blocks the run") // a block that ends by itself leaves no other trace
			mongostoretest.RequireNothingPending(t, engine)
			trials++
			return got, err
		}
		calls := steps{startStep(registerBookingSaga(s), 0, flow.StartOptions{}), s.storeRequest, s.cancelAndConfirm}
		return mongostoretest.App{Relays: []mongostoretest.Relay{engine}, Steps: calls, Outcome: outcome}
	})
	t.Logf("%d trials", trials)
}

// booking is a struct, so that a replay compares its members.
type booking struct{ Item string }

func registerBookAction(s scene) *flow.Action[booking, booking] {
	apply := func(ctx context.Context, effect string) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.byKey[flow.IdempotencyKey(ctx)] = effect
	}
	return flow.RegisterAction(s.engine, "book", func(ctx context.Context, in booking) (booking, error) {
		apply(ctx, "book "+in.Item)
		return booking{"#" + in.Item}, nil
	}, func(ctx context.Context, in, out booking) error {
		apply(ctx, "release "+in.Item+" as "+out.Item)
		return nil
	})
}

func registerBookingSaga(s scene) *job {
	book := registerBookAction(s)
	kid := s.register("kid", func(c *flow.Context, _ int) error { return s.record(c, "pack") })
	return s.register("job", func(c *flow.Context, _ int) error {
		deadline := flow.Now(c, "began").Add(time.Hour)
		if _, err := book.Do(c, "deposit", booking{"deposit"}); err != nil {
			return err
		}
		flow.Keep(c)
		_, err := flow.Map(c, "items", []string{"room", "seat"}, 2, func(c *flow.Context, _ int, item string) (booking, error) {
			return book.Do(c, item, booking{item})
		})
		if err != nil {
			return err
		}
		child, err := flow.StartChild(c, kid, "kid", 0)
		if err != nil {
			return err
		}
		for i, source := range []flow.Source{child, flow.OnSignal[int]("quote")} {
			if _, err := flow.SelectUntil(c, fmt.Sprint("source ", i), deadline, source); err != nil {
				return err
			}
		}
		var stepErr error
		err = flow.Answer(c, "quote", 0, func(n int) int { stepErr = s.record(c, fmt.Sprint("quote ", n)); return 100 * n })
		if err = errors.Join(err, stepErr); err == nil {
			_, err = flow.WaitForSignal[bool](c, "confirm", 0)
		}
		return err
	})
}

func (s scene) askForQuote(ctx context.Context, reply *int) error {
	return s.engine.Ask(ctx, "r", "quote", 7, "key", reply)
}

// storeRequest does not wait for the reply, because the relays do not run during a step.
func (s scene) storeRequest(ctx context.Context) error {
	askCtx, cancel := context.WithCancel(ctx)
	ended := make(chan struct{})
	go func() { defer close(ended); _ = s.askForQuote(askCtx, new(int)) }() // the outcome repeats the request
	defer func() { cancel(); <-ended }()
	for ; ; time.Sleep(time.Millisecond) {
		if run, err := s.engine.Store().Inspect(ctx, "r"); err != nil || bytes.Contains(run.Data, []byte(`"requests"`)) {
			return err
		}
	}
}

// cancelAndConfirm lets no worker run between the two calls, unless the process crashes there. The signal would end the run as DONE.
func (s scene) cancelAndConfirm(ctx context.Context) error {
	if err := s.cancel(ctx); err != nil {
		return err
	}
	return unlessFinished(s.engine.Signal(ctx, "r", "confirm", true, "confirm"))
}
