package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// fakeBank applies each idempotency key once. A restore does not affect it.
type fakeBank struct {
	afterCharge func(purchase string) // optional; it delays the reply

	mu   sync.Mutex
	keys map[string][]string // the applied keys, by an entry such as "charge order-1" or "refund order-1"
}

func (b *fakeBank) apply(ctx context.Context, entry string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.keys == nil {
		b.keys = map[string][]string{}
	}
	if key := flow.IdempotencyKey(ctx); !slices.Contains(b.keys[entry], key) {
		b.keys[entry] = append(b.keys[entry], key)
	}
}

func (b *fakeBank) keysOf(entry string) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.keys[entry])
}

// onlyKeyOf checks that the entry was applied once, and returns its key.
func (b *fakeBank) onlyKeyOf(t *testing.T, entry string) string {
	t.Helper()
	keys := b.keysOf(entry)
	require.Len(t, keys, 1, entry)
	return keys[0]
}

func (b *fakeBank) registerCharge(e *flow.Engine) *flow.Action[string, int] {
	return flow.RegisterAction(e, "charge",
		func(ctx context.Context, purchase string) (int, error) {
			if b.apply(ctx, "charge "+purchase); b.afterCharge != nil {
				b.afterCharge(purchase)
			}
			return 100, nil
		},
		func(ctx context.Context, purchase string, _ int) error {
			b.apply(ctx, "refund "+purchase)
			return nil
		})
}

const (
	shippingTimeout = 30 * time.Minute
	billingPeriod   = 10 * time.Minute
)

// purchase is the input of an order.
type purchase struct{ HasInvoice, NeedsPacker bool }

// bankShop is an application with the default queue and the queue "billing". The command commits in real time, so the shop's clock starts
// about three hours earlier, and catchUp moves it past the command's.
type bankShop struct {
	*fixture
	bank            *fakeBank
	clock           *mongostoretest.Clock
	orders, billing *flow.Engine
	charge          *flow.Action[string, int]
	order           *flow.Workflow[purchase, int]
	subscription    *flow.Workflow[int, int] // its input is the month, and it charges "ID#MONTH"
	invoice, job    *flow.Workflow[int, int] // in "billing"

	mu       sync.Mutex
	attempts []string // the run ID of each attempt of a step, an action or an undo
}

func newBankShop(t *testing.T) *bankShop {
	t.Helper()
	return newFixture(t, mongotest.Standalone(t)).withBankShop(t, new(fakeBank), flow.Options{})
}

func (s *fixture) withBankShop(t *testing.T, bank *fakeBank, opts flow.Options) *bankShop {
	t.Helper()
	b := &bankShop{fixture: s, bank: bank, clock: mongostoretest.NewClock(time.Now().UTC().Add(-3 * time.Hour).Truncate(time.Hour))}
	store := s.openStore(t, mongostore.Config{Clock: b.clock})
	opts.Interceptor, opts.KeepPeriods, opts.LeaseFor, opts.LimitLeaseFor = b.recordAttempt, 2, time.Hour, time.Hour
	opts.Step.Backoff = func(int) time.Duration { return 10 * time.Hour }
	b.orders = storetest.NewEngine(t, store, opts)
	opts.Queue, opts.Limits = "billing", nil
	b.billing = storetest.NewEngine(t, store, opts)

	b.charge = bank.registerCharge(b.orders)
	b.order, b.subscription = flow.Register(b.orders, "order", b.executeOrder), flow.Register(b.orders, "subscription", b.executeMonth)
	chargeFee := bank.registerCharge(b.billing)
	b.invoice = flow.Register(b.billing, "invoice", func(c *flow.Context, _ int) (int, error) { return chargeFee.Do(c, "fee", c.RunID()) })
	b.job = flow.Register(b.billing, "job", func(c *flow.Context, _ int) (int, error) { return 0, b.post(c, "work", c.RunID()) })
	return b
}

func (s *bankShop) recordAttempt(ctx context.Context, step flow.StepInfo, next func(context.Context) error) error {
	s.mu.Lock()
	s.attempts = append(s.attempts, step.RunID)
	s.mu.Unlock()
	return next(ctx)
}

// takeAttemptedRuns returns the sorted IDs of the runs that have made an attempt since the previous call.
func (s *bankShop) takeAttemptedRuns() (ids []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	ids, s.attempts = slices.Compact(slices.Sorted(slices.Values(s.attempts))), nil
	return ids
}

// post is a step that the bank knows as "STEP SUBJECT".
func (s *bankShop) post(c *flow.Context, step, subject string, opts ...flow.StepOptions) error {
	return flow.Do(c, step, func(ctx context.Context) error { s.bank.apply(ctx, step+" "+subject); return nil }, opts...)
}

func (s *bankShop) executeOrder(c *flow.Context, in purchase) (int, error) {
	_, err := s.charge.Do(c, "charge", c.RunID())
	if err == nil && in.HasInvoice {
		_, err = flow.RunChild(c, s.invoice, c.RunID()+"/invoice", 0)
	}
	if err == nil && in.NeedsPacker {
		err = s.post(c, "pack", c.RunID(), flow.StepOptions{Ticket: flow.Ticket{Limit: "packers"}})
	}
	if err == nil {
		_, err = flow.WaitForSignal[any](c, "shipped", shippingTimeout)
	}
	if err != nil {
		return 0, err
	}
	return 0, s.post(c, "mail", c.RunID())
}

func (s *bankShop) executeMonth(c *flow.Context, month int) (int, error) {
	subject := fmt.Sprint(c.RunID(), "#", month)
	_, err := s.charge.Do(c, "charge", subject)
	if err != nil {
		return 0, err
	}
	flow.Keep(c)
	if err = s.post(c, "mail", subject); err == nil {
		err = flow.Sleep(c, "month", billingPeriod)
	}
	if err != nil {
		return 0, err
	}
	return 0, flow.ContinueAsNew(month + 1)
}

// registerSchedules registers the fixed schedule "sweep", which runs at each quarter of an hour, and the set of schedules "report".
func (s *bankShop) registerSchedules() *cron.Schedules {
	nextQuarter := func(after time.Time) time.Time { return after.Truncate(15 * time.Minute).Add(15 * time.Minute) }
	s.job.Schedule("sweep", nextQuarter, func(time.Time) int { return 0 })
	return cron.Register(s.billing, "report", s.job, func(string, time.Time) (int, flow.StartOptions) { return 0, flow.StartOptions{} })
}

// addSchedules also sets "report/acme", with the times of "sweep".
func (s *bankShop) addSchedules(t *testing.T) {
	t.Helper()
	require.NoError(t, s.registerSchedules().Set(t.Context(), "acme", cron.Spec{Cron: "*/15 * * * *"}))
}

func (s *bankShop) setUp(t *testing.T) {
	t.Helper()
	require.NoError(t, s.orders.Setup(t.Context()))
	require.NoError(t, s.billing.Setup(t.Context()))
}

// runFor executes the due runs of both queues while d passes.
func (s *bankShop) runFor(t *testing.T, d time.Duration) {
	t.Helper()
	s.clock.RunFor(t, d, s.orders, s.billing)
}

// catchUp moves the clock past all of the command's commits, and executes the runs that are then due.
func (s *bankShop) catchUp(t *testing.T) {
	t.Helper()
	s.clock.Advance(max(time.Since(s.clock.Now()), 0).Truncate(time.Second) + time.Second)
	s.runFor(t, 0)
}

// startOrders starts orders, and executes them until they wait for their signal.
func (s *bankShop) startOrders(t *testing.T, in purchase, ids ...string) {
	t.Helper()
	for _, id := range ids {
		_, err := s.order.Start(t.Context(), id, in)
		require.NoError(t, err)
	}
	s.runFor(t, 0)
}

// subscribe starts a subscription, and executes it until it waits for the end of the given month.
func (s *bankShop) subscribe(t *testing.T, id string, month int) {
	t.Helper()
	_, err := s.subscription.Start(t.Context(), id, 1)
	require.NoError(t, err)
	s.runFor(t, time.Duration(month-1)*billingPeriod)
}

func (s *bankShop) summaryOf(t *testing.T, id string) mongostore.Summary {
	t.Helper()
	run, err := s.orders.Store().Inspect(t.Context(), id)
	require.NoError(t, err)
	return run.Summary
}

// collectionsExceptCapped leaves out the collections of notifications.
func (s *fixture) collectionsExceptCapped(t *testing.T) (names []string) {
	t.Helper()
	collections, err := s.db.ListCollectionSpecifications(t.Context(), bson.M{"options.capped": bson.M{"$ne": true}})
	require.NoError(t, err)
	for _, c := range collections {
		names = append(names, c.Name)
	}
	return names
}

// readCollections returns the documents of each named collection that has any.
func (s *fixture) readCollections(t *testing.T, ctx context.Context, names []string) map[string][]bson.Raw {
	t.Helper()
	all := map[string][]bson.Raw{}
	for _, name := range names {
		cursor, err := s.coll(name).Find(ctx, bson.D{}, options.Find().SetSort(bson.M{"_id": 1}))
		require.NoError(t, err)
		var docs []bson.Raw
		require.NoError(t, cursor.All(ctx, &docs))
		if len(docs) > 0 {
			all[name] = docs
		}
	}
	return all
}

// databaseAsText returns a line for each document.
func (s *fixture) databaseAsText(t *testing.T) string {
	t.Helper()
	var lines []string
	for name, docs := range s.readCollections(t, t.Context(), s.collectionsExceptCapped(t)) {
		for _, doc := range docs {
			lines = append(lines, name+" "+doc.String())
		}
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

// listedIDs returns the sorted IDs that list prints with these flags.
func (s *fixture) listedIDs(t *testing.T, flags string) (ids []string) {
	t.Helper()
	for _, row := range s.requireRun(t, "list -json "+flags, exitOK).jsonLines(t) {
		ids = append(ids, row["id"].(string))
	}
	slices.Sort(ids)
	return ids
}
