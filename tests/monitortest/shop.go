// Package monitortest holds the fixtures that the tests of package monitor share with tests/browser.
package monitortest

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// Shop is a test fixture: both stores, set up in one database, with a manual clock.
type Shop struct {
	Client   *mongo.Client
	Database string
	Clock    *mongostoretest.Clock
	Store    *mongostore.Store
	Outbox   *outbox.Store
}

// NewShop returns an empty shop in an indexed database that later tests reuse.
func NewShop(t testing.TB) *Shop {
	t.Helper()
	client, database := mongotest.ReplicaSet(t).IndexedDatabase(t, "shop", func(client *mongo.Client, database string) {
		SetUpShop(t, client, database)
	})
	return OpenShop(t, client, database)
}

// SetUpShop returns a shop in the given database.
func SetUpShop(t testing.TB, client *mongo.Client, database string) *Shop {
	t.Helper()
	s := OpenShop(t, client, database)
	require.NoError(t, s.Store.Setup(t.Context()))
	require.NoError(t, s.Outbox.Setup(t.Context()))
	return s
}

// OpenShop returns a shop in a database that has been set up.
func OpenShop(t testing.TB, client *mongo.Client, database string) *Shop {
	t.Helper()
	s := &Shop{Client: client, Database: database, Clock: mongostoretest.NewClock(time.Date(2026, 3, 12, 9, 30, 0, 0, time.UTC))}
	s.Store = storetest.New(t, client, mongostore.Config{Database: database, Clock: s.Clock})
	var err error
	s.Outbox, err = outbox.New(client, outbox.Config{Database: database, Clock: s.Clock})
	require.NoError(t, err)
	return s
}

// Order is the shop's execution type, for both orders and payments.
type Order struct {
	mongostore.Header
	Customer string         `json:"customer,omitempty"`
	Cents    int            `json:"cents,omitempty"`
	Items    []string       `json:"items,omitempty"`
	More     map[string]any `json:"more,omitempty"`
	Owner    string         `json:"owner,omitempty"`
}

// ExecutionLabels labels an order with its owner and customer, if it has an owner.
func (o *Order) ExecutionLabels() map[string]string {
	if o.Owner == "" {
		return nil
	}
	return map[string]string{"owner": o.Owner, "customer": o.Customer}
}

// traceStep is a timeline step in harel's format.
type traceStep struct {
	Event string         `bson:"event_kind"`
	From  string         `bson:"from_path,omitempty"`
	To    string         `bson:"to_path,omitempty"`
	Data  map[string]any `bson:"event_data,omitempty"`
	At    float64        `bson:"timestamp"`
}

// Commit commits an order, and stamps its trace step with the time.
func (s *Shop) Commit(t testing.TB, o *Order, ch mongostore.Changes) {
	t.Helper()
	if st, ok := ch.Trace.(traceStep); ok {
		st.At = float64(s.Clock.Now().UnixMilli()) / 1000
		ch.Trace = st
	}
	_, err := s.Store.Commit(t.Context(), o, ch)
	require.NoError(t, err)
}

// Deliver simulates one pass of a relay, with handle as the handler. A *PermanentError dead-letters the first
// entry, and any other error schedules a retry in 4 minutes.
func (s *Shop) Deliver(t testing.TB, handle func(id string) error) {
	t.Helper()
	leases, err := s.Store.Claim(t.Context(), mongostore.ClaimOptions{Limit: 1000, LeaseFor: time.Minute})
	require.NoError(t, err)
	for _, l := range leases {
		var permanent *PermanentError
		switch err := handle(l.ExecutionID); {
		case errors.As(err, &permanent):
			require.NoError(t, s.Store.Bury(t.Context(), firstEntry(l), err))
			require.NoError(t, s.Store.Complete(t.Context(), l))
		case err != nil:
			require.NoError(t, s.Store.Retry(t.Context(), l, 4*time.Minute, err))
		default:
			require.NoError(t, s.Store.Complete(t.Context(), l))
		}
	}
}

// PermanentError makes Deliver dead-letter an entry instead of retrying it.
type PermanentError struct{ Err error }

func (f *PermanentError) Error() string { return f.Err.Error() }

func firstEntry(l *mongostore.Lease) mongostore.Entry {
	switch {
	case len(l.Spawns) > 0:
		return l.Spawns[0]
	case len(l.Outbox) > 0:
		return l.Outbox[0]
	}
	return l.Timers[0]
}

// Publish appends messages to the outbox in one transaction.
func (s *Shop) Publish(t testing.TB, messages ...outbox.Message) {
	t.Helper()
	require.NoError(t, s.Outbox.Transaction(t.Context(), func(ctx context.Context) error { return s.Outbox.Append(ctx, messages...) }))
}

// Fill stores realistic sample data, including three stuck orders, four dead letters and outbox deliveries.
func (s *Shop) Fill(t testing.TB) {
	t.Helper()
	customers, owners := []string{"ada", "grace", "edsger", "barbara"}, []string{"bob", "carol", ""}
	for i := range 64 {
		id := fmt.Sprintf("order-%d", 1001+i)
		o := &Order{Header: mongostore.Header{ID: id, DefinitionID: "order", Status: "NEW", ActivePath: "Checkout"}, Customer: customers[i%4], Cents: 1990 + i*250, Items: []string{"lamp", "cable"}, Owner: owners[i%3]}
		s.Commit(t, o, mongostore.Changes{Trace: traceStep{Event: "Placed", To: "Checkout", Data: map[string]any{"customer": o.Customer, "channel": "web"}}})
		s.Clock.Advance(40 * time.Second)
		if i%8 == 7 {
			continue
		}
		o.Status, o.ActivePath = "RUNNING", "Payment"
		s.Commit(t, o, mongostore.Changes{
			Trace: traceStep{Event: "Confirmed", From: "Checkout", To: "Payment"}, Emits: []mongostore.Emit{{TargetID: "", Event: map[string]any{"type": "order.confirmed", "order": id, "cents": o.Cents}}},
			Timers: []mongostore.TimerOp{{Path: "Payment", FireAt: s.Clock.Now().Add(6 * time.Hour)}},
		})
		s.Clock.Advance(25 * time.Second)
		if i%3 == 0 {
			o.Status, o.ActivePath, o.Outcome = "DONE", "Shipped", "delivered"
			s.Commit(t, o, mongostore.Changes{Trace: traceStep{Event: "Shipped", From: "Payment", To: "Shipped"}, Timers: []mongostore.TimerOp{{Path: "Payment", Cancel: true}}})
		}
	}
	payment := &Order{Header: mongostore.Header{ID: "payment-1002", DefinitionID: "payment", ParentID: "order-1002", Status: "RUNNING", ActivePath: "Authorise"}, Cents: 2240}
	s.Commit(t, payment, mongostore.Changes{})
	s.Deliver(t, func(id string) error {
		switch id {
		case "order-1002", "order-1005", "order-1011":
			return errors.New("POST https://mail.example/v1/send: 503 Service Unavailable")
		case "order-1014", "order-1017", "order-1020", "order-1021":
			return &PermanentError{Err: errors.New("unknown currency \"XAU\"")}
		}
		return nil
	})
	for range 3 {
		s.Clock.Advance(21 * time.Minute)
		s.Deliver(t, func(string) error { return errors.New("POST https://mail.example/v1/send: 503 Service Unavailable") })
	}
	s.fillOutbox(t)
}

func (s *Shop) fillOutbox(t testing.TB) {
	t.Helper()
	for i := range 40 {
		s.Publish(t, outbox.Message{
			ID: fmt.Sprintf("evt-%d", 5001+i), Type: "order.placed.v1", Key: fmt.Sprintf("customer-%d", i%5), Handlers: []string{"mailer", "revenue"},
			Payload: map[string]any{"order_id": fmt.Sprintf("order-%d", 1001+i), "cents": 1990 + 250*i}, Headers: map[string]any{"trace": "4bf92f3577b34da6"},
		})
	}
	for i := range 3 {
		deliveries, err := s.Outbox.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer", "revenue"}, Limit: 8, LeaseFor: time.Minute})
		require.NoError(t, err)
		for j, d := range deliveries {
			switch {
			case j == 0:
				require.NoError(t, s.Outbox.Retry(t.Context(), d, 5*time.Minute, errors.New("dial tcp 10.0.0.7:587: connection refused")))
			case j == 1 && i < 2:
				require.NoError(t, s.Outbox.Bury(t.Context(), d, errors.New("no such mailbox")))
			case j > 2:
				require.NoError(t, s.Outbox.Complete(t.Context(), d))
			}
		}
	}
	s.Clock.Advance(20 * time.Second)
}

// CountDeadLetters returns the number of dead letters in the execution store.
func (s *Shop) CountDeadLetters(t testing.TB) int {
	t.Helper()
	page, err := s.Store.DeadLetters(t.Context(), mongostore.DeadLetterOptions{Limit: 1000})
	require.NoError(t, err)
	return len(page.Items)
}
