package main

import (
	"bytes"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// TestMain runs main if the fleet has started the test binary as a worker.
func TestMain(m *testing.M) {
	if slices.Contains(os.Args, "-worker") {
		main()
		return
	}
	mongotest.Main(m)
}

func smallConfig(server *mongotest.Server, database string) config {
	return config{
		Config: harness.Config{URI: server.URI(), Database: database, Orders: 60, Workers: 3, Kills: 3, Seed: 5, Worker: -1},
		pace:   10 * time.Millisecond,
	}
}

func TestDemo(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "kills processes")
	server := mongotest.ReplicaSet(t)
	client, database := server.Database(t)
	cfg := smallConfig(server, database)
	var out bytes.Buffer
	require.NoError(t, runDemo(t.Context(), cfg, harness.NewPlainScreen(&out)), "%s", &out)

	text := out.String()
	require.Equal(t, 6, strings.Count(text, "\n  ok   "), text)
	require.NotContains(t, text, "FAIL")
	require.Contains(t, text, "55 orders placed, each with its event; 5 declined")
	require.Contains(t, text, "3 kills, ")
	require.Contains(t, text, "seed 5,")
	require.Contains(t, text, "  dead letter mailer:placed-order-00030 after ")
	require.Contains(t, text, "  outbox: 110 completed, 0 pending, 0 waiting, 0 processing, 0 dead")
	left, err := client.ListDatabaseNames(t.Context(), bson.D{{Key: "name", Value: database}})
	require.NoError(t, err)
	require.Empty(t, left, "the demo drops its database")
}

// Each case corrupts the final state in one way, and a check must detect it.
func TestChecksDetectCorruption(t *testing.T) {
	t.Parallel()
	server := mongotest.ReplicaSet(t)
	client, database := server.Database(t)
	cfg := smallConfig(server, database)
	cfg.Kills = 0
	s, err := openShop(t.Context(), cfg, client, harness.NewPlainScreen(new(bytes.Buffer)))
	require.NoError(t, err)
	require.NoError(t, s.run(t.Context()))

	const (
		placed   = "order-00000"
		declined = "order-00005"
	)
	plan, _ := planOrder(cfg, 0)
	customer := plan.Customer
	box := func(w *FinalState, change func(*Mailbox)) {
		b := w.Boxes[customer]
		change(&b)
		w.Boxes[customer] = b
	}
	total := func(w *FinalState, change func(*Total)) {
		all := w.Totals[customer]
		change(&all)
		w.Totals[customer] = all
	}
	for _, tt := range []struct {
		name        string
		corrupt     func(*FinalState)
		wantFailure string
	}{
		{"Unmodified", func(*FinalState) {}, ""},
		{"OrderLost", func(w *FinalState) { delete(w.Orders, placed) }, "order-00000 is missing"},
		{"OrderChanged", func(w *FinalState) { o := w.Orders[placed]; o.Cents++; w.Orders[placed] = o }, "differs from its plan"},
		{"DeclinedOrderStored", func(w *FinalState) { w.Orders[declined] = Order{ID: declined} }, "order-00005 was declined, but exists"},
		{"EventOfDeclined", func(w *FinalState) { w.Events = append(w.Events, "placed-"+declined) }, "event placed-order-00005 belongs to no order"},
		{"EventLost", func(w *FinalState) { w.Events = w.Events[1:] }, " is missing"},
		{"MailLost", func(w *FinalState) { box(w, func(b *Mailbox) { b.Mails = b.Mails[1:] }) }, "has 0 emails"},
		{"MailTwice", func(w *FinalState) { box(w, func(b *Mailbox) { b.Mails = append(b.Mails, b.Mails[0]) }) }, "has 2 emails"},
		{"MailToWrongCustomer", func(w *FinalState) { w.Boxes["customer-999"] = w.Boxes[customer] }, "went to customer-999"},
		{"MailsOutOfOrder", func(w *FinalState) { box(w, func(b *Mailbox) { slices.Reverse(b.Mails) }) }, "arrived out of order"},
		{"SumWrong", func(w *FinalState) { total(w, func(t *Total) { t.Cents++ }) }, "cents in the projection, want"},
		{"RevenueOutOfOrder", func(w *FinalState) { total(w, func(t *Total) { t.OutOfOrder = []int64{2} }) }, "out of order: [2]"},
		{"RevenueWithoutOrders", func(w *FinalState) { w.Totals["customer-999"] = Total{} }, "customer-999 has no orders"},
		{"RequeuedMailLost", func(w *FinalState) { maps.DeleteFunc(w.Boxes, func(string, Mailbox) bool { return true }) }, "the requeued email was not delivered"},
		{"DeadLetterRemains", func(w *FinalState) { w.Stats.Dead++ }, "Dead:1"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			w, err := readFinalState(t.Context(), s.db, s.store)
			require.NoError(t, err)
			tt.corrupt(w)
			requireCheckResult(t, runChecks(w, cfg, s.requeued), tt.wantFailure)
		})
	}
	t.Run("WrongDeadLetter", func(t *testing.T) {
		w, err := readFinalState(t.Context(), s.db, s.store)
		require.NoError(t, err)
		requireCheckResult(t, runChecks(w, cfg, outbox.Delivery{ID: "mailer:placed-order-00001"}), "want mailer:placed-order-00030")
	})
}

func requireCheckResult(t *testing.T, checks []harness.Check, wantFailure string) {
	t.Helper()
	var out bytes.Buffer
	passed := harness.PrintChecks(&out, checks)
	if wantFailure == "" {
		require.True(t, passed, "%s", &out)
		return
	}
	require.False(t, passed, "%s", &out)
	require.Contains(t, out.String(), wantFailure)
	require.Contains(t, out.String(), "FAIL")
}

// An event is redelivered if a worker is killed after sending the email and before the ack.
func TestMailerIgnoresDuplicateEvents(t *testing.T) {
	t.Parallel()
	client, database := mongotest.ReplicaSet(t).Database(t)
	db := client.Database(database)
	m := &mailer{boxes: db.Collection("mailboxes"), broken: db.Collection("broken")}
	store, err := outbox.New(client, outbox.Config{Database: database})
	require.NoError(t, err)
	twice := mongostoretest.EventTwice(t, store, m.handle, "mailboxes.repeats")
	require.NoError(t, twice(t.Context(), outbox.Event[OrderPlaced]{ID: "e", Payload: OrderPlaced{Order: "o", Customer: "c", Nth: 1}}))
}

// After reaping, a killed worker's open transaction must not block other writers.
func TestReaperAbortsTransactionsOfKilledWorkers(t *testing.T) {
	t.Parallel()
	server := mongotest.ReplicaSet(t)
	client, database := server.Database(t)
	customers := client.Database(database).Collection("customers")
	require.NoError(t, client.Database(database).CreateCollection(t.Context(), "customers"))
	cfg := smallConfig(server, database)
	dying, err := connectAs(t.Context(), cfg, 1)
	require.NoError(t, err)
	defer func() { _ = dying.Disconnect(t.Context()) }()
	sess, err := dying.StartSession()
	require.NoError(t, err)
	require.NoError(t, sess.StartTransaction())
	_, err = dying.Database(database).Collection("customers").InsertOne(mongo.NewSessionContext(t.Context(), sess), bson.D{{Key: "_id", Value: "c"}})
	require.NoError(t, err)

	r := &reaper{admin: client.Database("admin")}
	require.NoError(t, r.reap(t.Context()))
	require.Zero(t, r.aborted, "no worker has been killed yet")
	r.killedApps = []string{appName(cfg, 1)}
	require.NoError(t, r.reap(t.Context()))
	require.Equal(t, 1, r.aborted)
	_, err = customers.InsertOne(t.Context(), bson.D{{Key: "_id", Value: "c"}})
	require.NoError(t, err)
}

func TestUnexpectedWorkerExitIsReported(t *testing.T) {
	t.Parallel()
	server := mongotest.ReplicaSet(t)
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
	t.Setenv("MONGOSTORE_TEST_RS_URI", "")
	_, err := parseFlags(nil)
	require.ErrorContains(t, err, "no replica set specified")
	_, err = parseFlags([]string{"-uri", "mongodb://localhost", "-orders", "0"})
	require.ErrorContains(t, err, "-orders")
	cfg, err := parseFlags([]string{"-uri", "mongodb://localhost"})
	require.NoError(t, err)
	require.NotZero(t, cfg.Seed)
	require.NotEmpty(t, cfg.Database)
	require.False(t, cfg.Keep)
	t.Setenv("MONGOSTORE_EXAMPLE_URI", "mongodb://other")
	child, err := parseFlags(append(cfg.workerArgs(), "-worker", "2"))
	require.NoError(t, err)
	want := cfg
	want.Worker = 2
	want.URI = "mongodb://other"
	want.Keep = true
	want.Kills = child.Kills
	require.Equal(t, want, child, "a worker gets the parent's settings")
}
