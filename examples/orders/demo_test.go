package main

import (
	"bytes"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestMain runs main if the fleet has started the test binary as a worker.
func TestMain(m *testing.M) {
	if slices.Contains(os.Args, "-worker") {
		main()
		return
	}
	mongotest.MainWithReplicaSet(m)
}

func smallConfig(server *mongotest.Server, database string) config {
	return config{
		Config:  harness.Config{URI: server.URI(), Database: database, Orders: 20, Workers: 3, Kills: 3, Seed: 5, Worker: -1},
		payWait: time.Second,
	}
}

func TestDemo(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "kills processes")
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	cfg := smallConfig(server, database)
	var out bytes.Buffer
	require.NoError(t, runDemo(t.Context(), cfg, harness.NewPlainScreen(&out)), "%s", &out)

	text := out.String()
	require.Equal(t, 6, strings.Count(text, "\n  ok   "), text)
	require.NotContains(t, text, "FAIL")
	require.Contains(t, text, "20 orders finished: ")
	require.Contains(t, text, "3 kills;")
	require.Contains(t, text, "seed 5,")
	require.Contains(t, text, "Timeline of order:00")
	left, err := client.ListDatabaseNames(t.Context(), bson.D{{Key: "name", Value: database}})
	require.NoError(t, err)
	require.Empty(t, left, "the demo drops its database")
}

// Each case corrupts the final state in one way, and a check must detect it.
func TestChecksDetectCorruption(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	cfg := smallConfig(server, database)
	cfg.Kills = 0
	placeOrderThatShips(t, store, cfg)
	_, err = runOrders(t.Context(), cfg, store, harness.NewPlainScreen(new(bytes.Buffer)))
	require.NoError(t, err)

	const unpaid = "order:0007"
	ledger := newLedger(client.Database(database))
	shipped, plan := findShippedOrder(t, store)
	north := parcelID(shipped, "North")
	for _, tt := range []struct {
		name        string
		corrupt     func(*FinalState)
		wantFailure string
	}{
		{"Unmodified", func(*FinalState) {}, ""},
		{"OrderLost", func(w *FinalState) { delete(w.Orders, unpaid) }, "order:0007 is missing"},
		{"OrderNotFinished", func(w *FinalState) { w.Orders[shipped].Machine.Status = statusActive }, "is ACTIVE"},
		{"OrderChanged", func(w *FinalState) { w.Orders[shipped].Machine.Plan.Transit++ }, "differs from its plan"},
		{"UnpaidButShipped", func(w *FinalState) { w.Orders[unpaid].Machine.Status = statusDone }, "payer gone, is DONE"},
		{"PostingLost", func(w *FinalState) { w.Ledger = w.Ledger[1:] }, "posting count is off by -1"},
		{"PostingTwice", func(w *FinalState) { w.Ledger = append(w.Ledger, w.Ledger[0]) }, "posting count is off by +1"},
		{"ChildLost", func(w *FinalState) { delete(w.Parcels, north) }, north + " is missing"},
		{"ChildOfAnUnpaidOrder", func(w *FinalState) { w.Parcels[parcelID(unpaid, "North")] = w.Parcels[north] }, "belongs to no paid order"},
		{"ChildStartedTwice", func(w *FinalState) { w.Parcels[north].Machine.Starts++ }, "was started 2 times"},
		{"JoinedTwice", func(w *FinalState) { w.Orders[shipped].Machine.Packed = []string{"North", "North"} }, `joined ["North" "North"]`},
		{"BalanceWrong", func(w *FinalState) { w.Accounts[plan.Account].Machine.Balance++ }, plan.Account + " has balance"},
		{"StepMissing", func(w *FinalState) { s := w.Orders[shipped]; s.Trace = s.Trace[1:]; w.Orders[shipped] = s }, "commits, "},
		{"StepTwice", func(w *FinalState) { tr := w.Orders[shipped].Trace; tr[1].EventID = tr[0].EventID }, "applied start:" + shipped + " twice"},
		{"ExtraCommit", func(w *FinalState) { w.Orders[shipped].Machine.Reminders-- }, "commits, want"},
		{"TimerPending", func(w *FinalState) { w.Queried.Timers = 1 }, "queries return pending entries"},
	} {
		t.Run(tt.name, func(t *testing.T) { requireCheckResult(t, store, ledger, cfg, tt.corrupt, tt.wantFailure) })
	}
	// This case runs last, because it changes the database. It delivers a charge again under a new event ID,
	// as an engine without deduplication would after a kill.
	t.Run("PaymentAppliedTwice", func(t *testing.T) {
		engine := newEngine(store, "test")
		first, err := engine.Deliver(t.Context(), plan.Account, "again", Event{Name: "charge", Order: shipped, Amount: plan.Amount, Payer: payerPrompt})
		require.NoError(t, err)
		require.True(t, first)
		requireCheckResult(t, store, ledger, cfg, func(*FinalState) {}, "its payment was applied 2 times")
		requireCheckResult(t, store, ledger, cfg, func(*FinalState) {}, plan.Account+" has pending entries: {Outbox:2 Spawns:0 Timers:0}")
		requireCheckResult(t, store, ledger, cfg, func(*FinalState) {}, "queries return pending entries: {Outbox:2 Spawns:0 Timers:0}")
	})
}

// placeOrderThatShips places the first order with its payment timer an hour late. On a slow machine, all other
// orders may be cancelled before their payments arrive.
func placeOrderThatShips(t *testing.T, store *mongostore.Store, cfg config) {
	t.Helper()
	engine := newEngine(store, "test")
	engine.Now = func() time.Time { return time.Now().Add(time.Hour) }
	id := orderID(0)
	plan := planOrder(cfg.Seed, 0, cfg.Orders, cfg.payWait)
	_, err := engine.Start(t.Context(), id, "start:"+id, Event{Name: "start", Order: id, Plan: &plan})
	require.NoError(t, err)
}

// findShippedOrder returns the ID and plan of any shipped order.
func findShippedOrder(t *testing.T, store *mongostore.Store) (string, Plan) {
	t.Helper()
	page, err := store.List(t.Context(), mongostore.ListOptions{DefinitionID: "order", Statuses: []string{statusDone}, Limit: 1})
	require.NoError(t, err)
	require.Len(t, page.Items, 1, "no order was shipped")
	var o Order
	require.NoError(t, store.Load(t.Context(), page.Items[0].ID, &o))
	return o.ID, o.Plan
}

func requireCheckResult(t *testing.T, store *mongostore.Store, ledger *Ledger, cfg config, corrupt func(*FinalState), wantFailure string) {
	t.Helper()
	w, err := readFinalState(t.Context(), store, ledger)
	require.NoError(t, err)
	corrupt(w)
	var out bytes.Buffer
	passed := harness.PrintChecks(&out, runChecks(w, cfg))
	if wantFailure == "" {
		require.True(t, passed, "%s", &out)
		return
	}
	require.False(t, passed, "%s", &out)
	require.Contains(t, out.String(), wantFailure)
	require.Contains(t, out.String(), "FAIL")
}

func TestUnexpectedWorkerExitIsReported(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	f := newFleet(smallConfig(server, database))
	require.NoError(t, f.Start())
	defer f.Stop()
	worker, err := os.FindProcess(f.Pid(1))
	require.NoError(t, err)
	require.NoError(t, worker.Kill())
	require.ErrorContains(t, <-f.Errors(), "worker 1 (pid ")
}

func TestParseFlags(t *testing.T) {
	t.Setenv("MONGOSTORE_TEST_URI", "")
	_, err := parseFlags(nil)
	require.ErrorContains(t, err, "no server specified")
	_, err = parseFlags([]string{"-uri", "mongodb://localhost", "-orders", "0"})
	require.ErrorContains(t, err, "-orders")
	cfg, err := parseFlags([]string{"-uri", "mongodb://localhost"})
	require.NoError(t, err)
	require.NotZero(t, cfg.Seed)
	require.NotEmpty(t, cfg.Database)
	require.False(t, cfg.Keep)
	cfg, err = parseFlags([]string{"-uri", "mongodb://localhost", "-database", "mine"})
	require.NoError(t, err)
	require.True(t, cfg.Keep, "a database that the user named is not dropped")
}
