package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const loadOrders = 300

// The bank applies the charges of heldOrders before the backup, and replies after it. cancelledOrders are cancelled after the restore.
var (
	heldOrders      = []string{"order-201", "order-202", "order-203", "order-205"}
	cancelledOrders = []string{"to-cancel-1", "to-cancel-2"}
)

func newLoadShop(t *testing.T, f *fixture, bank *fakeBank) *bankShop {
	t.Helper()
	return f.withBankShop(t, bank, flow.Options{PollEvery: 100 * time.Millisecond, Limits: map[string]flow.Limit{
		"packers": {Total: flow.Quota{Concurrency: 4}}, "trucks": {Total: flow.Quota{Concurrency: 3}},
	}})
}

func TestRestoredRunsHaveNoEffectUntilTheyAreResumed(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	bank := new(fakeBank)
	lost := newLoadShop(t, newFixture(t, mongotest.ReplicaSet(t)), bank)
	s := newLoadShop(t, newFixture(t, mongotest.ReplicaSet(t)), bank)
	began := lost.clock.Now()
	for name, docs := range lost.backUpUnderLoad(t) {
		_, err := s.coll(name).InsertMany(t.Context(), docs)
		require.NoError(t, err)
	}
	s.setUp(t)
	s.registerSchedules()
	restored, unfinished := s.readRuns(t)
	leased, err := s.coll("flow_executions").CountDocuments(t.Context(), bson.M{"lease.token": bson.M{"$exists": true}})
	require.NoError(t, err)
	require.GreaterOrEqual(t, int(leased), len(heldOrders))
	toCheck := s.requireRun(t, "after-restore -pause -yes -json", exitOK).jsonLines(t)
	t.Logf("the backup has %d runs: %d unfinished, %d leased, %d to check", len(restored), len(unfinished), leased, len(toCheck)-1)

	s.requireOnlyNewRunsHaveEffects(t, restored, unfinished)
	for _, row := range toCheck {
		if id, _ := row["id"].(string); row["expired"] != nil && strings.HasPrefix(id, "order-") {
			s.requireRun(t, "backdate -yes "+id+" shipped "+began.Format(time.RFC3339), exitOK)
		}
	}
	s.requireRun(t, "resume -flow -yes "+heldOrders[0], exitOK)
	s.runFor(t, time.Minute)
	require.Equal(t, heldOrders[:1], s.takeAttemptedRuns())
	require.Equal(t, "DONE", s.summaryOf(t, heldOrders[0]).Status)

	s.requireRun(t, "after-restore -resume -yes", exitOK)
	s.runFor(t, time.Minute)
	attempted := s.takeAttemptedRuns()
	require.Subset(t, attempted, slices.Concat(heldOrders[1:], cancelledOrders, []string{"sub"}))
	for _, schedule := range []string{"sweep@", "report/acme@"} {
		require.True(t, slices.ContainsFunc(attempted, func(id string) bool { return strings.HasPrefix(id, schedule) }), schedule)
	}
	require.NotContains(t, attempted, "on-hold")
	require.Equal(t, []string{"on-hold"}, s.listedIDs(t, "-flow -paused"))
	s.requireLedger(t, restored)
}

// runEngines runs both engines until stop is called.
func (s *bankShop) runEngines(t *testing.T) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	for _, e := range []*flow.Engine{s.orders, s.billing} {
		running.Go(func() { assert.NoError(t, e.Run(ctx)) })
	}
	stop = func() { cancel(); running.Wait() }
	t.Cleanup(stop)
	return stop
}

// backUpUnderLoad returns a copy of the database from one point in time. Afterwards, all orders except "on-hold" are shipped.
func (s *bankShop) backUpUnderLoad(t *testing.T) map[string][]bson.Raw {
	held, release := make(chan bool, len(heldOrders)), make(chan struct{})
	s.bank.afterCharge = func(id string) {
		if !slices.Contains(heldOrders, id) {
			return
		}
		select {
		case <-release:
		case held <- true:
			mongotest.TryReceive(t, release)
		}
	}
	s.setUp(t)
	s.addSchedules(t)
	s.subscribe(t, "sub", 3)
	s.startOrders(t, purchase{}, append([]string{"on-hold"}, cancelledOrders...)...)
	s.requireRun(t, "pause -flow on-hold -yes", exitOK)
	collections := s.collectionsExceptCapped(t)
	session, err := s.client.StartSession(options.Session().SetSnapshot(true))
	require.NoError(t, err)
	defer session.EndSession(t.Context())

	var load sync.WaitGroup
	var ids []string
	stop := s.runEngines(t)
	load.Go(func() { ids = s.startLoad(t) })
	defer load.Wait()
	for range heldOrders {
		mongotest.Receive(t, held, "a held charge")
	}
	backup := s.readCollections(t, mongo.NewSessionContext(t.Context(), session), collections)
	close(release)

	load.Wait()
	ids = append(ids, cancelledOrders...)
	s.ship(t, ids)
	stop()
	s.runFor(t, 2*billingPeriod)
	for _, id := range ids {
		require.Equal(t, "DONE", s.summaryOf(t, id).Status, id)
	}
	return backup
}

// startLoad starts the orders, and ships every second at once. Some have a child in the other queue, a ticket or a delay.
func (s *bankShop) startLoad(t *testing.T) (ids []string) {
	for i := range loadOrders {
		id, opts := fmt.Sprintf("order-%03d", i), flow.StartOptions{}
		switch i % 20 {
		case 7:
			opts.At = s.clock.Now().Add(billingPeriod)
		case 9:
			opts.Ticket.Limit = "trucks"
		}
		_, err := s.order.Start(t.Context(), id, purchase{HasInvoice: i%5 == 0, NeedsPacker: i%4 == 0}, opts)
		if err == nil && i%2 == 0 {
			err = s.orders.Signal(t.Context(), id, "shipped", nil, "carrier")
		}
		if err != nil {
			t.Errorf("place %s: %v", id, err)
			break
		}
		ids = append(ids, id)
	}
	return ids
}

// ship sends the signal to each order that has not had it.
func (s *bankShop) ship(t *testing.T, ids []string) {
	t.Helper()
	for _, id := range ids {
		require.NoError(t, s.orders.Signal(t.Context(), id, "shipped", nil, "carrier"))
	}
}

// readRuns returns the sorted IDs of the runs and schedules of both queues.
func (s *bankShop) readRuns(t *testing.T) (all, unfinished []string) {
	t.Helper()
	for _, e := range []*flow.Engine{s.orders, s.billing} {
		for run, err := range e.Store().All(t.Context(), mongostore.ListOptions{}) {
			require.NoError(t, err)
			if all = append(all, run.ID); run.FinishedAt.IsZero() {
				unfinished = append(unfinished, run.ID)
			}
		}
	}
	slices.Sort(all)
	slices.Sort(unfinished)
	return all, unfinished
}

// requireOnlyNewRunsHaveEffects runs the engines after the end of all leases, waits and delays, and signals or cancels the restored orders.
func (s *bankShop) requireOnlyNewRunsHaveEffects(t *testing.T, restored, unfinished []string) {
	t.Helper()
	s.clock.Advance(24 * time.Hour)
	s.runFor(t, time.Minute)
	stop := s.runEngines(t)
	for _, id := range unfinished {
		if slices.Contains(cancelledOrders, id) {
			require.NoError(t, s.orders.Cancel(t.Context(), id))
		} else if id == "on-hold" || strings.HasPrefix(id, "order-") && !strings.Contains(id, "/") {
			s.ship(t, []string{id})
		}
	}
	fresh, err := s.order.Start(t.Context(), "new", purchase{HasInvoice: true, NeedsPacker: true})
	require.NoError(t, err)
	s.ship(t, []string{"new"})
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	_, err = fresh.Result(ctx)
	require.NoError(t, err)
	stop()
	s.runFor(t, 2*time.Hour)

	require.Equal(t, []string{"new", "new/invoice"}, s.takeAttemptedRuns())
	all, stillUnfinished := s.readRuns(t)
	require.Equal(t, []string{"new", "new/invoice"}, mongotest.Except(all, restored), "no schedule or parent has started a run")
	require.Equal(t, unfinished, stillUnfinished)
}

// requireLedger checks the runs of the backup. A child or a period that began after the backup has new keys, so it is only counted.
func (s *bankShop) requireLedger(t *testing.T, restored []string) {
	t.Helper()
	for _, id := range restored {
		if strings.HasPrefix(id, "order-") {
			s.bank.onlyKeyOf(t, "charge "+id)
			require.Empty(t, s.bank.keysOf("refund "+id), id)
		}
	}
	for _, id := range cancelledOrders {
		s.bank.onlyKeyOf(t, "charge "+id)
		s.bank.onlyKeyOf(t, "refund "+id)
	}
	s.bank.onlyKeyOf(t, "charge sub#3")
	all, unfinished := s.readRuns(t)
	require.Equal(t, []string{"cron report/acme", "on-hold", "schedule sweep", "sub"}, unfinished)
	chargedTwice := slices.DeleteFunc(append(all, "sub#4"), func(id string) bool { return len(s.bank.keysOf("charge "+id)) < 2 })
	t.Logf("begun after the backup, and charged again under a new key: %v", chargedTwice)
}
