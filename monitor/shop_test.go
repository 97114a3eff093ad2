package monitor_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// shop is both stores on a database of its own, set up, with a clock that stands still.
type shop struct {
	client   *mongo.Client
	database string
	clock    *mongostoretest.Clock
	store    *mongostore.Store
	outbox   *outbox.Store
}

func newShop(t testing.TB, opts ...*options.ClientOptions) *shop {
	t.Helper()
	server := mongotest.ReplicaSet(t)
	client, database := server.Database(t)
	if len(opts) > 0 {
		client = server.Client(t, opts...)
	}
	s := &shop{client: client, database: database, clock: mongostoretest.NewClock(time.Date(2026, 3, 12, 9, 30, 0, 0, time.UTC))}
	var err error
	s.store, err = mongostore.New(client, mongostore.Config{Database: database, Clock: s.clock})
	require.NoError(t, err)
	require.NoError(t, s.store.Setup(t.Context()))
	s.outbox, err = outbox.New(client, outbox.Config{Database: database, Clock: s.clock})
	require.NoError(t, err)
	require.NoError(t, s.outbox.Setup(t.Context()))
	return s
}

// order is what the shop keeps of an order, and of a payment.
type order struct {
	mongostore.Header
	Customer string         `json:"customer,omitempty"`
	Cents    int            `json:"cents,omitempty"`
	Items    []string       `json:"items,omitempty"`
	More     map[string]any `json:"more,omitempty"`
	Owner    string         `json:"owner,omitempty"`
}

// ExecutionLabels lets orders be listed by who has to act.
func (o *order) ExecutionLabels() map[string]string {
	if o.Owner == "" {
		return nil
	}
	return map[string]string{"owner": o.Owner, "customer": o.Customer}
}

// step is a step of a timeline, as harel writes them.
type step struct {
	Event string         `bson:"event_kind"`
	From  string         `bson:"from_path,omitempty"`
	To    string         `bson:"to_path,omitempty"`
	By    map[string]any `bson:"event_data,omitempty"`
	At    float64        `bson:"timestamp"`
}

func (s *shop) commit(t testing.TB, o *order, ch mongostore.Changes) {
	t.Helper()
	if st, ok := ch.Trace.(step); ok {
		st.At = float64(s.clock.Now().UnixMilli()) / 1000
		ch.Trace = st
	}
	_, err := s.store.Commit(t.Context(), o, ch)
	require.NoError(t, err)
}

// deliver does what a relay does: what fails is tried again in a minute, and what fails for good is buried.
func (s *shop) deliver(t testing.TB, fails func(id string) error) {
	t.Helper()
	leases, err := s.store.Claim(t.Context(), mongostore.ClaimOptions{Limit: 1000, LeaseFor: time.Minute})
	require.NoError(t, err)
	for _, l := range leases {
		var forGood *final
		switch err := fails(l.ExecutionID); {
		case errors.As(err, &forGood):
			require.NoError(t, s.store.Bury(t.Context(), firstOf(l), err))
			require.NoError(t, s.store.Complete(t.Context(), l))
		case err != nil:
			require.NoError(t, s.store.Retry(t.Context(), l, 4*time.Minute, err))
		default:
			require.NoError(t, s.store.Complete(t.Context(), l))
		}
	}
}

// final is an error that no second try mends.
type final struct{ error }

func firstOf(l *mongostore.Lease) mongostore.Entry {
	switch {
	case len(l.Spawns) > 0:
		return l.Spawns[0]
	case len(l.Outbox) > 0:
		return l.Outbox[0]
	}
	return l.Timers[0]
}

// publish stores events for handlers, in one transaction.
func (s *shop) publish(t testing.TB, messages ...outbox.Message) {
	t.Helper()
	require.NoError(t, s.outbox.Transaction(t.Context(), func(ctx context.Context) error { return s.outbox.Append(ctx, messages...) }))
}

// fill lets an ordinary morning pass: some orders are stuck, and some letters dead.
func (s *shop) fill(t testing.TB) {
	t.Helper()
	customers, owners := []string{"ada", "grace", "edsger", "barbara"}, []string{"bob", "carol", ""}
	for i := range 64 {
		id := fmt.Sprintf("order-%d", 1001+i)
		o := &order{Header: mongostore.Header{ID: id, DefinitionID: "order", Status: "NEW", ActivePath: "Checkout"}, Customer: customers[i%4], Cents: 1990 + i*250, Items: []string{"lamp", "cable"}, Owner: owners[i%3]}
		s.commit(t, o, mongostore.Changes{Trace: step{Event: "Placed", To: "Checkout", By: map[string]any{"customer": o.Customer, "channel": "web"}}})
		s.clock.Advance(40 * time.Second)
		if i%8 == 7 {
			continue
		}
		o.Status, o.ActivePath = "RUNNING", "Payment"
		s.commit(t, o, mongostore.Changes{
			Trace: step{Event: "Confirmed", From: "Checkout", To: "Payment"}, Emits: []mongostore.Emit{{TargetID: "", Event: map[string]any{"type": "order.confirmed", "order": id, "cents": o.Cents}}},
			Timers: []mongostore.TimerOp{{Path: "Payment", FireAt: s.clock.Now().Add(6 * time.Hour)}},
		})
		s.clock.Advance(25 * time.Second)
		if i%3 == 0 {
			o.Status, o.ActivePath, o.Outcome = "DONE", "Shipped", "delivered"
			s.commit(t, o, mongostore.Changes{Trace: step{Event: "Shipped", From: "Payment", To: "Shipped"}, Timers: []mongostore.TimerOp{{Path: "Payment", Cancel: true}}})
		}
	}
	payment := &order{Header: mongostore.Header{ID: "payment-1002", DefinitionID: "payment", ParentID: "order-1002", Status: "RUNNING", ActivePath: "Authorise"}, Cents: 2240}
	s.commit(t, payment, mongostore.Changes{})
	s.deliver(t, func(id string) error {
		switch id {
		case "order-1002", "order-1005", "order-1011":
			return errors.New("POST https://mail.example/v1/send: 503 Service Unavailable")
		case "order-1014", "order-1017", "order-1020", "order-1021":
			return &final{errors.New("unknown currency \"XAU\"")}
		}
		return nil
	})
	for range 3 {
		s.clock.Advance(21 * time.Minute)
		s.deliver(t, func(string) error { return errors.New("POST https://mail.example/v1/send: 503 Service Unavailable") })
	}
	s.fillOutbox(t)
}

func (s *shop) fillOutbox(t testing.TB) {
	t.Helper()
	for i := range 40 {
		s.publish(t, outbox.Message{
			ID: fmt.Sprintf("evt-%d", 5001+i), Type: "order.placed.v1", Key: fmt.Sprintf("customer-%d", i%5), Handlers: []string{"mailer", "revenue"},
			Payload: map[string]any{"order_id": fmt.Sprintf("order-%d", 1001+i), "cents": 1990 + 250*i}, Headers: map[string]any{"trace": "4bf92f3577b34da6"},
		})
	}
	for i := range 3 {
		deliveries, err := s.outbox.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer", "revenue"}, Limit: 8, LeaseFor: time.Minute})
		require.NoError(t, err)
		for j, d := range deliveries {
			switch {
			case j == 0:
				require.NoError(t, s.outbox.Retry(t.Context(), d, 5*time.Minute, errors.New("dial tcp 10.0.0.7:587: connection refused")))
			case j == 1 && i < 2:
				require.NoError(t, s.outbox.Bury(t.Context(), d, errors.New("no such mailbox")))
			case j > 2:
				require.NoError(t, s.outbox.Complete(t.Context(), d))
			}
		}
	}
	s.clock.Advance(20 * time.Second)
}
