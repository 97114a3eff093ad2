package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// populate stores a hot key with 20,000 deliveries, 5,000 finished deliveries, and 2,000 keys, split between
// handlers h and g, that each have one due and one waiting delivery. The due deliveries of g have all failed
// once, at the same time.
func (b *bundle) populate(t testing.TB) {
	t.Helper()
	now := b.clock.Now()
	var events, deliveries, keys []any
	add := func(id, handler, key string, n int, more ...any) {
		events = append(events, kv("_id", id, "type", "made", "key", key, "payload", strconv.Quote(id), "created_at", now, "handlers", bson.A{handler}))
		deliveries = append(deliveries, append(kv("_id", handler+":"+id, "event_id", id, "type", "made", "handler", handler, "key", key,
			"sequence", int64(n), "available_at", now, "attempts", int64(0), "requeues", int64(0)), kv(more...)...))
	}
	for i := range 20_000 {
		if i == 0 {
			add("hot-0", "h", "hot", 1, "status", "processing", "due_at", now.Add(time.Hour), "active_lane", "h:hot", "token", "x")
			continue
		}
		add(fmt.Sprintf("hot-%d", i), "h", "hot", i+1, "status", "waiting", "waiting_lane", "h:hot")
	}
	for i := range 5_000 {
		status := []string{"completed", "dead"}[i%2]
		add(fmt.Sprintf("old-%d", i), "h", fmt.Sprintf("old-%d", i), 1, "status", status, "finished_at", now.Add(time.Duration(i-5_000)*time.Minute), "token", "y")
	}
	for i := range 2_000 {
		handler, key := []string{"h", "g"}[i%2], fmt.Sprintf("k-%d", i)
		keyQueue := handler + ":" + key
		add("a-"+key, handler, key, 1, "status", "pending", "due_at", now.Add(time.Duration(i)*time.Millisecond), "active_lane", keyQueue)
		add("b-"+key, handler, key, 2, "status", "waiting", "waiting_lane", keyQueue)
		keys = append(keys, kv("_id", key, "n", int64(2)))
	}
	for coll, docs := range map[*mongo.Collection][]any{b.events: events, b.deliveries: deliveries, b.keys: keys} {
		_, err := coll.InsertMany(t.Context(), docs)
		require.NoError(t, err)
	}
	_, err := b.deliveries.UpdateMany(t.Context(), kv("handler", "g", "status", "pending"), kv("$set", kv("attempts", int64(1), "stuck_at", now)))
	require.NoError(t, err)
	b.clock.Advance(time.Hour - time.Second)
}

// splitStatements splits a bulk update or delete into single statements, because explain accepts only one.
func splitStatements(t testing.TB, c mongotest.Command) (all []bson.Raw) {
	t.Helper()
	list := map[string]string{"update": "updates", "delete": "deletes"}[c.Name]
	if list == "" {
		return []bson.Raw{c.Body}
	}
	values, err := c.Body.Lookup(list).Array().Values()
	require.NoError(t, err)
	for _, v := range values {
		one := bson.D{}
		for _, e := range decodeDoc(t, c.Body) {
			if e.Key == list {
				e.Value = bson.A{v}
			}
			one = append(one, e)
		}
		raw, err := bson.Marshal(one)
		require.NoError(t, err)
		all = append(all, raw)
	}
	return all
}

// TestQueryCostIsProportionalToResult explains every command of every method, including those in transactions. None may
// scan a collection, sort in memory, or examine much more than it returns.
func TestQueryCostIsProportionalToResult(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	t.Run("Default", func(t *testing.T) {
		t.Parallel()
		checkQueryPlans(t, options.Client())
	})
	t.Run("StableAPI", func(t *testing.T) { // the planner ignores sparse indexes for a strict Stable API client
		t.Parallel()
		checkQueryPlans(t, options.Client().SetServerAPIOptions(options.ServerAPI(options.ServerAPIVersion1).SetStrict(true)))
	})
}

func checkQueryPlans(t *testing.T, opts *options.ClientOptions) {
	b := newFreshBundle(t)
	b.populate(t)
	db := b.server.Client(t, opts).Database(b.db.Name())
	s, sent := b.monitoredStore(t, opts)
	ctx := t.Context()
	claim := func(handlers ...string) []*outbox.Delivery {
		ds, err := s.Claim(ctx, outbox.ClaimOptions{Handlers: handlers})
		require.NoError(t, err)
		return ds
	}
	var held []*outbox.Delivery
	next := func() *outbox.Delivery { d := held[0]; held = held[1:]; return d }
	calls := []struct {
		name  string
		slack int64 // keys or documents that a command may examine beyond twice its result
		do    func() error
	}{
		{"Claim with repair and sweep", 6000, func() error { held = claim("h"); return nil }}, // the sweep reads a page of 1,000 key queues
		{"Claim", 60, func() error { held = claim("h"); return nil }},
		{"Claim for two handlers", 60, func() error { held = append(held, claim("h", "g")...); return nil }},
		{"Complete", 60, func() error { return s.Complete(ctx, next(), next(), next()) }},
		{"Complete by id and token", 60, func() error { d := next(); return s.Complete(ctx, &outbox.Delivery{ID: d.ID, Token: d.Token}) }},
		{"Complete again", 60, func() error { return s.Complete(ctx, held[0], held[0], held[1]) }},
		{"Complete in a transaction", 60, func() error {
			return s.Transaction(ctx, func(ctx context.Context) error { return s.Complete(ctx, held[2]) })
		}},
		{"Release", 60, func() error { return s.Release(ctx, held[3]) }},
		{"Retry", 60, func() error { return s.Retry(ctx, held[4], 0, errors.New("no")) }},
		{"Extend", 60, func() error { return s.Extend(ctx, held[5], time.Hour) }},
		{"Bury", 60, func() error { return s.Bury(ctx, held[6], errors.New("no")) }},
		{"Bury without a token", 60, func() error { return s.Bury(ctx, &outbox.Delivery{ID: held[4].ID}, nil) }},
		{"Requeue", 60, func() error { _, err := s.Requeue(ctx, held[6].ID, "h:old-1"); return err }},
		{"Discard", 60, func() error { _, err := s.Discard(ctx, "h:old-3", "h:old-4", "h:never"); return err }},
		{"Interrupt", 60, func() error { _, err := s.Interrupt(ctx, held[7].ID, "h:old-4", "h:never"); return err }},
		{"RetryNow", 60, func() error { _, err := s.RetryNow(ctx, held[7].ID, "h:old-4", "h:never"); return err }},
		{"InProgress", 10, func() error { _, _, err := admin.ForOutbox(s).InProgress(ctx, 5); return err }},
		{"Claim of requeued deliveries", 100, func() error { claim("h", "g"); return nil }},
		{"Append to a hot key", 60, func() error { return appendInTxn(ctx, s, msg("n-1", "hot", "h", "g")) }},
		{"Append of many", 1000, func() error {
			return appendInTxn(ctx, s, append(msgs("n-2", "hot", 70), msg("n-3", "k-7"), msg("n-4", "new"))...)
		}},
		{"Append of known events", 60, func() error { return appendInTxn(ctx, s, msg("hot-5", "hot", "h", "late"), msg("hot-6", "hot", "h")) }},
		{"Append of another event under a known id", 60, func() error {
			if err := appendInTxn(ctx, s, msg("n-5", "hot"), msg("hot-5", "other")); !errors.Is(err, mongostore.ErrInvalid) {
				return errors.Join(errors.New("the append was not rejected"), err)
			}
			return nil
		}},
		{"Scheduled purge behind the older deliveries of another handler", 60, func() error {
			b.append(t, msgs("own", "", 2, "own")...)
			own := b.claim(t, 2, "own")
			b.complete(t, own[0])
			require.NoError(t, b.store.Bury(ctx, own[1], nil))
			b.clock.Advance(2 * time.Millisecond)
			n, err := newBusOn(t, s, outbox.BusConfig{KeepCompleted: time.Millisecond, KeepDead: time.Millisecond}).PurgeNow(ctx, "own", "g")
			require.EqualValues(t, 2, n)
			return err
		}},
		{"Scheduled purge of nothing", 60, func() error {
			_, err := newBusOn(t, s, outbox.BusConfig{KeepDead: 7 * 24 * time.Hour}).PurgeNow(ctx, "h")
			return err
		}},
		{"Purge", 1000, func() error {
			_, err := s.Purge(ctx, outbox.PurgeOptions{CompletedBefore: b.clock.Now().Add(-4900 * time.Minute), DeadBefore: b.clock.Now().Add(-4900 * time.Minute), Batch: 100})
			return err
		}},
		{"Handover", 6000, func() error { // a bus also sweeps
			all := msgs("chain", "chain", 3, "chained")
			for i := range all {
				all[i].Type = "placed"
				all[i].Payload = placed{}
			}
			b.append(t, all...)
			var seen recorder
			bus := newBusOn(t, s, outbox.BusConfig{Observe: seen.observe, PurgeEvery: -1})
			subscribe(t, bus, "chained", noopHandler[placed], outbox.SubscribeOptions{})
			defer startBus(t, bus)()
			eventually(t, func() bool { return len(seen.eventsOf("delivered")) == len(all) }, "the events are delivered")
			return nil
		}},
		{"Record, publish and retire", 60, func() error {
			bus := newBusOn(t, s, outbox.BusConfig{})
			subscribe(t, bus, "fax", noopHandler[placed], outbox.SubscribeOptions{})
			s.SkipRetirementDelay()
			require.NoError(t, bus.RecordNow(ctx))
			require.NoError(t, publishOn(ctx, s, bus, "faxed"))
			_, err := b.keys.UpdateByID(ctx, "", kv("$unset", kv("handlers.$[].seen_at", ""))) // as if no bus had run it for long
			require.NoError(t, err)
			_, _, err = admin.ForOutbox(s).PreviewRetirement(ctx, "fax")
			require.NoError(t, err)
			n, err := s.RetireHandler(ctx, "fax")
			require.EqualValues(t, 1, n)
			return err
		}},
		{"Retire of a handler that is in use", 60, func() error {
			_, err := s.RetireHandler(ctx, "h")
			require.ErrorIs(t, err, mongostore.ErrConflict)
			return nil
		}},
		{"Purge of nothing", 60, func() error {
			_, err := s.Purge(ctx, outbox.PurgeOptions{CompletedBefore: time.Unix(1, 0), DeadBefore: time.Unix(1, 0)})
			return err
		}},
	}
	for _, opts := range []outbox.ListOptions{
		{}, {Handler: "g"}, {Key: "hot"}, {Key: "hot", Handler: "h"}, {Key: "hot", Status: "waiting"}, {Status: "waiting"}, {Status: "waiting", Handler: "h"},
		{Status: "completed"}, {Status: "dead"}, {Status: "dead", Handler: "h"}, {Key: "k-5", Status: "pending", Type: "made"},
	} {
		opts.Limit = 20
		calls = append(calls, struct {
			name  string
			slack int64
			do    func() error
		}{fmt.Sprintf("List %+v", opts), 60, func() error {
			for range 3 {
				page, err := s.List(ctx, opts)
				if err != nil {
					return err
				}
				opts.Cursor = page.Next
			}
			return nil
		}})
	}
	calls = append(calls, struct {
		name  string
		slack int64
		do    func() error
	}{"Stuck", 60, func() error {
		opts := outbox.StuckOptions{Limit: 20}
		for range 3 {
			page, err := s.Stuck(ctx, opts)
			if err != nil {
				return err
			}
			if len(page.Items) < opts.Limit {
				return errors.New("too few are stuck")
			}
			opts.Cursor = page.Next
		}
		return nil
	}})
	calls = append(calls, struct {
		name  string
		slack int64
		do    func() error
	}{"Stats", 100_000, func() error { _, err := s.Stats(ctx); return err }})
	seen := map[string]int{}
	for _, call := range calls {
		sent.Reset()
		require.NoError(t, call.do(), call.name)
		for _, c := range sent.Commands() {
			switch c.Name {
			case "insert", "commitTransaction", "abortTransaction", "getMore", "listIndexes":
				continue
			}
			for _, statement := range splitStatements(t, c) {
				if seen[c.Name]++; c.Name == "aggregate" && mongotest.WantsSharded() {
					continue // only Stats aggregates there, and Explain cannot read a pipeline that is split over shards
				}
				totals := mongotest.Explain(t, db, statement)
				what := fmt.Sprintf("%s: %.600s: %+v", call.name, statement, totals)
				require.False(t, totals.CollectionScan(), "scans the collection: %s", what)
				require.False(t, totals.Stages["SORT"] || totals.Stages["$sort"], "sorts in memory: %s", what)
				require.LessOrEqual(t, totals.KeysExamined, 2*totals.Returned+call.slack, what)
				require.LessOrEqual(t, totals.DocsExamined, 2*totals.Returned+call.slack, what)
			}
		}
	}
	for _, name := range []string{"find", "aggregate", "update", "delete", "findAndModify"} {
		require.Positive(t, seen[name], name)
	}
	t.Log(seen)
}

// The query for first attempts skips the due retries that sort before them, and reads no further than its
// limit.
func TestAClaimOfFirstAttemptsUsesTheIndex(t *testing.T) {
	t.Parallel()
	const retries = 10
	b := newFreshBundle(t)
	b.enqueue(t, "h", "", jobIDs("failing", retries)...)
	for _, d := range b.claim(t, retries) {
		require.NoError(t, b.store.Retry(t.Context(), d, 0, errors.New("down")))
	}
	s, sent := b.monitoredStore(t)
	query := func() bson.Raw {
		for _, c := range sent.Commands() {
			if !c.Body.Lookup("filter", "attempts").IsZero() {
				return c.Body
			}
		}
		return nil
	}
	drain(t, busWith(t, s, outbox.BusConfig{}, outbox.SubscribeOptions{Concurrency: 1}, func(context.Context, outbox.Event[placed]) error {
		if query() == nil {
			<-time.After(250 * time.Millisecond) // the retries exceed their share of the worker's time
		}
		return nil
	}))
	require.NotNil(t, query())

	var docs []any
	for i := range 500 {
		attempts := int64(0)
		if i < retries {
			attempts = 1
		}
		docs = append(docs, kv("_id", fmt.Sprint("h:", i), "handler", "h", "status", "pending", "attempts", attempts, "due_at", time.Unix(int64(i), 0)))
	}
	_, err := b.deliveries.InsertMany(t.Context(), docs)
	require.NoError(t, err)
	totals := mongotest.Explain(t, b.db, query())
	require.False(t, totals.CollectionScan() || totals.Stages["SORT"], "%v", totals.Stages)
	require.Positive(t, totals.Returned)
	require.LessOrEqual(t, totals.KeysExamined, retries+totals.Returned+1)
	require.LessOrEqual(t, totals.DocsExamined, retries+totals.Returned)
}

func TestStatsAndBacklogReadNoCompletedDelivery(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	b := newFreshBundle(t)
	b.append(t, msgs("e", "k", 2, "h")...)
	finished := []any{kv("_id", "h:dead", "status", "dead", "finished_at", time.Now())}
	finished = append(finished, kv("_id", "h:damaged", "status", "completed", "finished_at", "yesterday"))
	for _, id := range jobIDs("h:done", 500) {
		finished = append(finished, kv("_id", id, "handler", "h", "status", "completed", "finished_at", time.Now()))
	}
	_, err := b.deliveries.InsertMany(t.Context(), finished)
	require.NoError(t, err)
	s, sent := b.monitoredStore(t)
	sent.Reset()
	all, err := s.Stats(t.Context())
	require.NoError(t, err)
	require.Equal(t, outbox.Stats{Pending: 1, Due: 1, Waiting: 1, Completed: 501, Dead: 1, OldestDue: all.OldestDue}, all)
	backlog, err := s.Backlog(t.Context())
	require.NoError(t, err)
	all.Completed = 0
	require.Equal(t, all, backlog)
	if mongotest.WantsSharded() {
		return // Explain cannot read a pipeline that is split over shards
	}
	require.Equal(t, []string{"find", "aggregate", "find", "aggregate"}, sent.Names(), "each call reads the pauses first")
	require.Less(t, mongotest.Explain(t, b.deliveries.Database(), sent.Commands()[1].Body).DocsExamined, int64(10))
	totals := mongotest.Explain(t, b.deliveries.Database(), sent.Commands()[3].Body)
	require.Less(t, totals.KeysExamined+totals.DocsExamined, int64(20))
}

// Atlas Free and Flex allow 50 stages in a pipeline.
func TestPollOfManySubscriptionsIsOneShortPipeline(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	b := newFreshBundle(t)
	handlers := shortNames(300)
	var backlog []any
	for i := range 3000 {
		dueAt := b.clock.Now().Add(time.Duration(i) * time.Millisecond)
		backlog = append(backlog, kv("_id", fmt.Sprint(i), "handler", handlers[i%100], "due_at", dueAt))
	}
	_, err := b.deliveries.InsertMany(t.Context(), backlog)
	require.NoError(t, err)
	strict := options.Client().SetServerAPIOptions(options.ServerAPI(options.ServerAPIVersion1).SetStrict(true))
	for _, opts := range []*options.ClientOptions{options.Client(), strict} {
		s, sent := b.monitoredStore(t, opts)

		due, next, err := s.FindDueHandlers(t.Context(), handlers, time.Minute)

		require.NoError(t, err)
		require.Equal(t, handlers[:1], due)
		require.WithinDuration(t, b.clock.Now().Add(time.Millisecond), next, 0)
		if mongotest.WantsSharded() {
			continue // a router gets finds
		}
		require.Equal(t, []string{"aggregate"}, sent.Names())
		require.Less(t, len(rawbson.ArrayValues(sent.Commands()[0].Body.Lookup("pipeline"))), 10)
		totals := mongotest.Explain(t, b.server.Client(t, opts).Database(b.db.Name()), sent.Commands()[0].Body)
		require.Less(t, totals.KeysExamined+totals.DocsExamined, int64(2*len(handlers)), "%+v", totals)
	}
}
