package flowmodel

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// shopWorld is the part of a shop that survives a crash.
type shopWorld struct {
	mu      sync.Mutex
	effects map[string]string // by idempotency key
	price   int               // of the deployed code
	block   string            // the error of the run when the operator looked at it
}

func (w *shopWorld) locked(fn func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	fn()
}

func (w *shopWorld) reset() {
	w.locked(func() {
		w.effects = map[string]string{}
		w.price = oldPrice
		w.block = ""
	})
}

func (w *shopWorld) apply(ctx context.Context, effect string) error {
	w.locked(func() { w.effects[flow.IdempotencyKey(ctx)] = effect })
	return nil
}

// shop is one process. Its order is charged, waits for an approval, is shipped, and waits for its delivery.
type shop struct {
	*shopWorld
	engine *flow.Engine
	charge *flow.Action[int, int]
	orders *flow.Workflow[int, int]
}

func newShop(tb testing.TB, client *mongo.Client, cfg mongostore.Config, w *shopWorld) *shop {
	store, err := mongostore.New(client, cfg)
	require.NoError(tb, err)
	s := &shop{shopWorld: w}
	s.engine, err = flow.New(store, flow.Options{})
	require.NoError(tb, err)
	s.charge = flow.RegisterAction(s.engine, "charge",
		func(ctx context.Context, price int) (int, error) {
			return 1, w.apply(ctx, fmt.Sprint("charge ", price))
		},
		func(ctx context.Context, price, _ int) error { return w.apply(ctx, fmt.Sprint("refund ", price)) })
	s.orders = flow.Register(s.engine, "order", s.order)
	return s
}

func (s *shop) order(c *flow.Context, _ int) (int, error) {
	var price int
	s.locked(func() { price = s.price })
	_, err := s.charge.Do(c, "charge", price)
	if err != nil {
		return 0, err
	}
	_, err = flow.WaitForSignal[int](c, "approved", 0)
	if err != nil {
		return 0, err
	}
	err = flow.Do(c, "ship", func(ctx context.Context) error { return s.apply(ctx, "ship") })
	if err != nil {
		return 0, err
	}
	return flow.WaitForSignal[int](c, "delivered", 0)
}

const orderID = "order"

// shopStep is a call from outside. It is idempotent, because a crash may interrupt it.
type shopStep func(context.Context, *shop) error

func inOneStep(steps ...shopStep) shopStep {
	return func(ctx context.Context, s *shop) error {
		for _, step := range steps {
			err := step(ctx, s)
			if err != nil {
				return err
			}
		}
		return nil
	}
}

func startOrder(ctx context.Context, s *shop) error {
	_, err := s.orders.Start(ctx, orderID, 0)
	return err
}

func signalOrder(name string, payload any) shopStep {
	return func(ctx context.Context, s *shop) error {
		return s.engine.Signal(ctx, orderID, name, payload, name)
	}
}

func discardSignals(name string) shopStep {
	return func(ctx context.Context, s *shop) error {
		return ignoreErrFinished(s.engine.DiscardSignals(ctx, orderID, name))
	}
}

func retryOrder(ctx context.Context, s *shop) error {
	return ignoreErrFinished(s.engine.Resume(ctx, orderID))
}

// ignoreErrFinished is for a call whose first try may have let the order finish.
func ignoreErrFinished(err error) error {
	if errors.Is(err, flow.ErrFinished) {
		return nil
	}
	return err
}

func deployPrice(price int) shopStep {
	return func(_ context.Context, s *shop) error {
		s.locked(func() { s.price = price })
		return nil
	}
}

func cancelOrder(ctx context.Context, s *shop) error { return s.engine.Cancel(ctx, orderID) }

func rewindApproval(ctx context.Context, s *shop) error {
	_, err := s.engine.Store().Pause(ctx, orderID)
	if err != nil {
		return err
	}
	return s.engine.Rewind(ctx, orderID, "signal approved#1", "step ship")
}

func endPause(ctx context.Context, s *shop) error {
	_, err := s.engine.Store().Resume(ctx, orderID)
	return err
}

func noteBlock(ctx context.Context, s *shop) error {
	d, err := s.engine.Describe(ctx, orderID)
	if err == nil && d.Summary.ActivePath == blocked {
		s.locked(func() { s.block = d.Summary.Outcome })
	}
	return err
}

// blockCase blocks an order with the error message, and then applies a remedy.
type blockCase struct {
	cause, remedy []shopStep
	message       string
	status        string
	effects       []string // sorted
}

var blockCases = map[string]blockCase{
	"unreached exception": {
		cause:   []shopStep{signalOrder("approved", 1), rewindApproval, inOneStep(cancelOrder, endPause)},
		message: `without reaching "step ship", ` + unreachedKeptMessage,
		status:  "RETRYING", effects: []string{"charge 10", "refund 10", "ship"},
	},
	"changed input": {
		cause:   []shopStep{inOneStep(deployPrice(newPrice), signalOrder("approved", 1))},
		message: changedInputMessage,
		remedy:  []shopStep{inOneStep(deployPrice(oldPrice), signalOrder("delivered", 1)), retryOrder},
		status:  "DONE", effects: []string{"charge 10", "ship"},
	},
	"unreadable signal": {
		cause:   []shopStep{inOneStep(signalOrder("approved", "yes"), cancelOrder)},
		message: `the signal "approved" cannot be decoded`,
		remedy:  []shopStep{discardSignals("approved")},
		status:  "CANCELLED", effects: []string{"charge 10", "refund 10"},
	},
	"unexpected signal": {
		cause:   []shopStep{inOneStep(signalOrder("aproved", 1), cancelOrder)},
		message: `the signal "aproved" ` + unexpectedSignalMessage,
		remedy:  []shopStep{discardSignals("aproved")},
		status:  "CANCELLED", effects: []string{"charge 10", "refund 10"},
	},
}

// TestBlocksSurviveACrashAtEachWrite blocks an order for each cause that the oracles predict, with an encrypting codec. Wherever the
// process crashes, the order must be blocked for that cause, and must end with each effect once.
func TestBlocksSurviveACrashAtEachWrite(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, test := range blockCases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := new(shopWorld)
			w.reset()
			newApp := func(tb testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
				tb.Cleanup(w.reset)
				return test.newApp(newShop(tb, client, mongostore.Config{Database: db, Clock: clock, Codec: newEncryptingCodec(tb)}, w))
			}
			mongostoretest.CrashAfterEachWrite(t, newApp)
		})
	}
}

func (test blockCase) newApp(s *shop) mongostoretest.App {
	const pause = 500 * time.Millisecond // too short for the retry of a blocked run, which would add writes
	app := mongostoretest.App{Relays: []mongostoretest.Relay{s.engine}, Between: pause, RunFor: pause}
	for _, step := range slices.Concat([]shopStep{startOrder}, test.cause, []shopStep{noteBlock}, test.remedy) {
		app.Steps = append(app.Steps, func(ctx context.Context) error { return step(ctx, s) })
	}
	app.Outcome = func(ctx context.Context) (any, error) { return true, test.check(ctx, s) }
	return app
}

func (test blockCase) check(ctx context.Context, s *shop) error {
	d, err := s.engine.Describe(ctx, orderID)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	effects := slices.Sorted(maps.Values(s.effects))
	if !strings.Contains(s.block, test.message) || d.Summary.Status != test.status || !slices.Equal(effects, test.effects) {
		return fmt.Errorf("the order was blocked by %q, is %s, and has the effects %q", s.block, d.Summary.Status, effects)
	}
	return nil
}
