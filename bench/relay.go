package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The relay and claim rows measure drain throughput and delivery latency, and check that claim latency is
// independent of the backlog.

const drainWorkers = 16

func relayBenchmarks() []benchmark {
	return []benchmark{
		drainBenchmark("relay/drain/n=1", 20_000, 1, 6), drainBenchmark("relay/drain/n=20", 1_000, 20, 3),
		latencyBenchmark(), cancelledTimersBenchmark(), relayIdleBenchmark(), claimBenchmark(), timerClaimBenchmark(), defaultRelayBenchmark(),
	}
}

// insertWithEvents inserts n executions with eventsEach pending events each.
func insertWithEvents(ctx context.Context, t *testbed, db string, store *mongostore.Store, n, eventsEach int) error {
	ch := mongostore.Changes{}
	for range eventsEach {
		ch.Emits = append(ch.Emits, fullChanges().Emits...)
	}
	m, err := newDocTemplate(ctx, executionsW1(t, db), store, newOrder(newID(), 0), ch)
	if err != nil {
		return err
	}
	return insertAll(ctx, executionsW1(t, db), n, func(k int) (bson.Raw, error) { return m.withID(nthID(k)), nil })
}

// drainBenchmark compares a relay with an unbatched loop that claims and acknowledges one entry at a time.
func drainBenchmark(name string, executions, each int, target float64) benchmark {
	r := rowSpec{name: name, unit: "deliveries/s", better: higherIsBetter, ours: "ours", baseline: "raw loop", target: target,
		note: fmt.Sprintf("%d executions with %d entries each, %d workers, Batch 64, no-op handler; baseline: findOneAndUpdate and updateOne per entry, unbatched", executions, each, drainWorkers)}
	return benchmark{rows: []rowSpec{r}, topologies: []string{standalone}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		n := b.size(executions, 20)
		m := measurement{workers: 1, ops: 1, rounds: b.size(7, 1)}
		for _, name := range []string{"ours", "raw loop"} {
			db := t.database("drain_" + strings.Fields(name)[0])
			defer t.drop(db)
			s, err := drainVariant(ctx, t, db, name, n, each)
			if err != nil {
				return err
			}
			m.variants = append(m.variants, s)
		}
		return b.measureRows(ctx, t, m, rows)
	}}
}

// drainVariant drains its own collection, which is refilled before each round.
func drainVariant(ctx context.Context, t *testbed, db, name string, n, each int) (variant, error) {
	store, err := t.openStore(ctx, db, mongostore.Config{})
	if err != nil {
		return variant{}, err
	}
	relay, err := store.NewRelay(noopHandlers(), mongostore.RelayConfig{Workers: drainWorkers, Batch: 64})
	if err != nil {
		return variant{}, err
	}
	drain := relay.Drain
	if name != "ours" {
		drain = unbatchedLoop{coll: t.rawCollection(db, "executions")}.drain
	}
	if err := insertWithEvents(ctx, t, db, store, n, each); err != nil {
		return variant{}, err
	}
	docs, err := readExecutions(ctx, t, db)
	if err != nil {
		return variant{}, err
	}
	s := variant{name: name, setup: func(ctx context.Context) error { return restoreExecutions(ctx, t, db, docs) }}
	var rate float64
	s.value = func() float64 { return rate }
	s.timedOp = func(ctx context.Context, _ int) (time.Duration, error) {
		start := time.Now()
		got, err := drain(ctx)
		took := time.Since(start)
		rate = float64(got) / took.Seconds()
		if err == nil && got != n*each {
			err = fmt.Errorf("drained %d entries, want %d", got, n*each)
		}
		return took, err
	}
	return s, nil
}

func noopHandlers() mongostore.Handlers {
	return mongostore.Handlers{
		Outbox: func(context.Context, mongostore.OutboxEntry) error { return nil },
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer:  func(context.Context, mongostore.Timer) error { return nil },
	}
}

// readExecutions returns all execution documents, for restoreExecutions.
func readExecutions(ctx context.Context, t *testbed, db string) ([]any, error) {
	cursor, err := t.rawCollection(db, "executions").Find(ctx, bson.D{})
	if err != nil {
		return nil, err
	}
	var docs []bson.Raw
	if err := cursor.All(ctx, &docs); err != nil {
		return nil, err
	}
	all := make([]any, len(docs))
	for i, d := range docs {
		all[i] = d
	}
	return all, nil
}

func restoreExecutions(ctx context.Context, t *testbed, db string, docs []any) error {
	coll := t.withW1().rawCollection(db, "executions")
	if _, err := coll.DeleteMany(ctx, bson.D{}); err != nil {
		return err
	}
	_, err := coll.InsertMany(ctx, docs, options.InsertMany().SetOrdered(false))
	return err
}

// unbatchedLoop is the baseline of a relay. Each worker leases the execution with the oldest due time and
// removes its first event: two commands per event.
type unbatchedLoop struct{ coll *mongo.Collection }

func (r unbatchedLoop) drain(ctx context.Context) (int, error) {
	var total atomic.Int64
	errs := make([]error, drainWorkers)
	var wg sync.WaitGroup
	for w := range drainWorkers {
		wg.Go(func() {
			for {
				ok, err := r.deliverOne(ctx)
				if err != nil || !ok {
					errs[w] = err
					return
				}
				total.Add(1)
			}
		})
	}
	wg.Wait()
	return int(total.Load()), errors.Join(errs...)
}

func (r unbatchedLoop) deliverOne(ctx context.Context) (bool, error) {
	token, now := newID(), float64(time.Now().UnixMicro())/1e6
	doc, err := r.coll.FindOneAndUpdate(ctx, bson.D{{Key: "due_at", Value: bson.D{{Key: "$lte", Value: now}}}},
		bson.D{{Key: "$set", Value: bson.D{{Key: "due_at", Value: now + 30}, {Key: "lease", Value: bson.D{{Key: "token", Value: token}}}}}},
		options.FindOneAndUpdate().SetSort(bson.D{{Key: "due_at", Value: 1}}).SetProjection(bson.D{{Key: "outbox", Value: 1}})).Raw()
	if errors.Is(err, mongo.ErrNoDocuments) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	entries, _ := doc.Lookup("outbox").Array().Values()
	update := bson.D{{Key: "$pop", Value: bson.D{{Key: "outbox", Value: -1}}}, {Key: "$set", Value: bson.D{{Key: "due_at", Value: now}}}, {Key: "$unset", Value: bson.D{{Key: "lease", Value: ""}}}}
	if len(entries) <= 1 {
		update = bson.D{{Key: "$pop", Value: bson.D{{Key: "outbox", Value: -1}}}, {Key: "$unset", Value: bson.D{{Key: "lease", Value: ""}, {Key: "due_at", Value: ""}}}}
	}
	_, err = r.coll.UpdateOne(ctx, bson.D{{Key: "_id", Value: doc.Lookup("_id")}, {Key: "lease.token", Value: token}}, update)
	return err == nil, err
}

// latencyBenchmark measures the time from a commit to its handler, and from a timer's fire time to its
// handler. The remote rows commit through a second Store in this process, which shares the client.
func latencyBenchmark() benchmark {
	note := "from Commit's return to the start of the handler; baseline: one raw update"
	rows := []rowSpec{
		{name: "relay/latency/local", unit: "µs", better: lowerIsBetter, ours: "local", baseline: "baseline", target: 1.7, note: note},
		{name: "relay/latency/rested", unit: "µs", better: lowerIsBetter, ours: "local", baseline: "rested", note: note + " after the same 5 ms pause"},
		{name: "relay/latency/remote", unit: "µs", better: lowerIsBetter, ours: "remote", baseline: "baseline", note: note + "; a second Store commits while the relay is idle"},
		{name: "relay/timer/late", unit: "µs", better: lowerIsBetter, ours: "timer", baseline: "baseline", note: "from the fire time to the start of the handler, for a timer set 200 ms ahead by a second Store; baseline: one raw update"},
	}
	return benchmark{rows: rows, topologies: topologies, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		db := t.database("latency")
		defer t.drop(db)
		l, err := startLatencyProbe(ctx, t, db)
		if err != nil {
			return err
		}
		defer l.stop()
		base := newBaseline(t.rawCollection(db, "baseline"))
		if err := base.insertOrders(ctx, 100, 0); err != nil {
			return err
		}
		rawUpdate := variant{name: "baseline", op: func(ctx context.Context, _, i int) error { return base.commitSnapshot(ctx, i%100) }}
		const pause = 5 * time.Millisecond
		rested := variant{name: "rested", timedOp: func(ctx context.Context, i int) (time.Duration, error) {
			time.Sleep(pause)
			start := time.Now()
			err := base.commitSnapshot(ctx, i%100)
			return time.Since(start), err
		}}
		quick := measurement{workers: 1, ops: b.size(40, 3), chunks: 1, rounds: b.size(15, 1), metric: medianLatency,
			variants: []variant{{name: "local", timedOp: l.eventLatency(l.store, pause)}, rested, rawUpdate}}
		slow := measurement{workers: 1, ops: b.size(10, 1), rounds: b.size(10, 1), metric: medianLatency, variants: []variant{
			{name: "remote", timedOp: l.eventLatency(l.secondStore, 150*time.Millisecond)}, {name: "timer", timedOp: l.timerLatency}, rawUpdate,
		}}
		for _, m := range []measurement{quick, slow} {
			if measured := rowsMeasuredBy(rows, m); len(measured) > 0 {
				if err := b.measureRows(ctx, t, m, measured); err != nil {
					return err
				}
			}
		}
		return nil
	}}
}

// rowsMeasuredBy returns the rows whose main variant is part of m.
func rowsMeasuredBy(rows []rowSpec, m measurement) (measured []rowSpec) {
	for _, r := range rows {
		for _, s := range m.variants {
			if s.name == r.ours {
				measured = append(measured, r)
			}
		}
	}
	return measured
}

// latencyProbe is a running relay whose handlers report their start time.
type latencyProbe struct {
	store, secondStore *mongostore.Store
	started            chan time.Time
	stop               func()
}

func startLatencyProbe(ctx context.Context, t *testbed, db string) (*latencyProbe, error) {
	l := &latencyProbe{started: make(chan time.Time, 1)}
	var err error
	if l.store, err = t.openStore(ctx, db, mongostore.Config{}); err != nil {
		return nil, err
	}
	if l.secondStore, err = t.openStore(ctx, db, mongostore.Config{}); err != nil {
		return nil, err
	}
	h := noopHandlers()
	h.Outbox = func(context.Context, mongostore.OutboxEntry) error { l.started <- time.Now(); return nil }
	h.Timer = func(context.Context, mongostore.Timer) error { l.started <- time.Now(); return nil }
	relay, err := l.store.NewRelay(h, mongostore.RelayConfig{})
	if err != nil {
		return nil, err
	}
	running, stop := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() { ended <- relay.Run(running) }()
	l.stop = func() {
		stop()
		must(<-ended)
	}
	return l, nil
}

// eventLatency returns an operation that pauses, commits an event through s, and times its delivery.
func (l *latencyProbe) eventLatency(s *mongostore.Store, pause time.Duration) func(context.Context, int) (time.Duration, error) {
	emit := mongostore.Changes{Emits: fullChanges().Emits}
	return func(ctx context.Context, _ int) (time.Duration, error) {
		time.Sleep(pause)
		if _, err := s.Commit(ctx, newOrder(newID(), 0), emit); err != nil {
			return 0, err
		}
		committed := time.Now()
		return max((<-l.started).Sub(committed), 0), nil
	}
}

// timerLatency sets a timer through the second store and returns how late the handler starts.
func (l *latencyProbe) timerLatency(ctx context.Context, _ int) (time.Duration, error) {
	at := time.Now().Add(200 * time.Millisecond)
	if _, err := l.secondStore.Commit(ctx, newOrder(newID(), 0), mongostore.Changes{Timers: []mongostore.TimerOp{{Path: timerPath, FireAt: at}}}); err != nil {
		return 0, err
	}
	return (<-l.started).Sub(at), nil
}

// relayIdleBenchmark counts the commands per second of an idle relay.
func relayIdleBenchmark() benchmark {
	r := rowSpec{name: "relay/idle", unit: "commands/s", better: lowerIsBetter, ours: "ours", baseline: "allowed", target: 1, note: "an idle relay with default settings, including its notification listener; baseline: a limit of 0.5"}
	return benchmark{rows: []rowSpec{r}, topologies: []string{standalone}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		db := t.database("idle")
		defer t.drop(db)
		sent := mongotest.Commands{IncludeNotifier: true}
		monitored, err := newTestbed(t.topology, t.uri, options.Client().SetMonitor(sent.Monitor()))
		if err != nil {
			return err
		}
		defer monitored.close()
		store, err := monitored.openStore(ctx, db, mongostore.Config{})
		if err != nil {
			return err
		}
		relay, err := store.NewRelay(noopHandlers(), mongostore.RelayConfig{})
		if err != nil {
			return err
		}
		running, stop := context.WithCancel(ctx)
		ended := make(chan error, 1)
		go func() { ended <- relay.Run(running) }()
		time.Sleep(time.Duration(b.size(5, 1)) * time.Second)
		sent.Reset()
		span := time.Duration(b.size(20, 1)) * time.Second
		time.Sleep(span)
		n := len(sent.Names())
		stop()
		if err := <-ended; err != nil {
			return err
		}
		one := func(v float64) *samples { return &samples{values: []float64{v}} }
		got := map[string]*samples{"ours": one(float64(n) / span.Seconds()), "allowed": one(0.5)}
		b.report(rows[0], rows[0].result(t.topology, measurement{ops: 1}, got))
		return nil
	}}
}

// claimVariant times a claim of ten executions, and then releases them without timing.
func claimVariant(name string, store *mongostore.Store, before func(context.Context) error) variant {
	return variant{name: name, timedOp: func(ctx context.Context, _ int) (time.Duration, error) {
		if before != nil {
			if err := before(ctx); err != nil {
				return 0, err
			}
		}
		start := time.Now()
		leases, err := store.Claim(ctx, mongostore.ClaimOptions{Limit: 10})
		took := time.Since(start)
		if err == nil && len(leases) != 10 {
			err = fmt.Errorf("claimed %d leases, want 10", len(leases))
		}
		for _, l := range leases {
			if err := store.Release(ctx, l); err != nil {
				return 0, err
			}
		}
		return took, err
	}}
}

// claimBenchmark measures claims with a large backlog, and with many leased or backing-off executions while
// commits keep making leased ones due again.
func claimBenchmark() benchmark {
	rows := []rowSpec{
		{name: "claim/backlog", unit: "µs", better: lowerIsBetter, ours: "many", baseline: "few", target: 1.3, note: "claim 10 of 100,000 due executions; baseline: 100 due"},
		{name: "claim/backoff", unit: "µs", better: lowerIsBetter, ours: "busy", baseline: "few", target: 1.5,
			note: "claim 10 of 100 due executions, with 5,000 leased and 5,000 backing off, after commits to 10 leased ones; baseline: only the 100"},
	}
	return benchmark{rows: rows, topologies: []string{standalone}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		stores := map[string]*mongostore.Store{}
		for name, n := range map[string]int{"few": 100, "many": b.size(100_000, 300), "busy": b.size(10_000, 200)} {
			db := t.database("claim_" + name)
			defer t.drop(db)
			store, err := t.openStore(ctx, db, mongostore.Config{})
			if err != nil {
				return err
			}
			if err := insertWithEvents(ctx, t, db, store, n, 1); err != nil {
				return err
			}
			stores[name] = store
		}
		disturb, err := leaseAndBackOff(ctx, b, stores["busy"])
		if err != nil {
			return err
		}
		m := measurement{workers: 1, ops: b.size(20, 2), chunks: b.size(10, 1), rounds: b.size(15, 1), metric: medianLatency, variants: []variant{
			claimVariant("few", stores["few"], nil), claimVariant("many", stores["many"], nil), claimVariant("busy", stores["busy"], disturb),
		}}
		return b.measureRows(ctx, t, m, rows)
	}}
}

// leaseAndBackOff leases half of the due executions for a day, backs off the other half, and adds 100 due
// executions. It returns a function that commits to ten leased executions.
func leaseAndBackOff(ctx context.Context, b *benchRun, store *mongostore.Store) (func(context.Context) error, error) {
	var held []*order
	half := b.size(5_000, 100)
	leases, err := store.Claim(ctx, mongostore.ClaimOptions{Limit: 2 * half, LeaseFor: 24 * time.Hour})
	if err != nil {
		return nil, err
	}
	for i, l := range leases {
		if i >= half {
			if err := store.Retry(ctx, l, 24*time.Hour, nil); err != nil {
				return nil, err
			}
			continue
		}
		if len(held) < 1000 {
			o := &order{}
			if err := store.Load(ctx, l.ExecutionID, o); err != nil {
				return nil, err
			}
			held = append(held, o)
		}
	}
	emit := mongostore.Changes{Emits: fullChanges().Emits}
	for range 100 {
		if _, err := store.Commit(ctx, newOrder(newID(), 0), emit); err != nil {
			return nil, err
		}
	}
	next := 0
	return func(ctx context.Context) error {
		for range 10 {
			o := held[next%len(held)]
			next++
			if _, err := store.Commit(ctx, o, emit); err != nil {
				return err
			}
		}
		return nil
	}, nil
}

// timerClaimBenchmark measures claims of due timers among many future timers.
func timerClaimBenchmark() benchmark {
	r := rowSpec{name: "timers/armed", unit: "µs", better: lowerIsBetter, ours: "many", baseline: "few", target: 1.5,
		note: "claim 10 of 100 due timers among 1,000,000 timers; baseline: among 1,000"}
	return benchmark{rows: []rowSpec{r}, topologies: []string{standalone}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		m := measurement{workers: 1, ops: b.size(20, 2), chunks: b.size(10, 1), rounds: b.size(15, 1), metric: medianLatency}
		for _, size := range []struct {
			name string
			n    int
		}{{"few", 1_000}, {"many", b.size(1_000_000, 3_000)}} {
			db := t.database("armed_" + size.name)
			defer t.drop(db)
			store, err := t.openStore(ctx, db, mongostore.Config{})
			if err != nil {
				return err
			}
			coll := executionsW1(t, db)
			timer := mongostore.Changes{Timers: []mongostore.TimerOp{{Path: timerPath, FireAt: farFuture}}}
			template, err := newDocTemplate(ctx, coll, store, newOrder(newID(), 0), timer)
			if err != nil {
				return err
			}
			err = insertAll(ctx, coll, size.n, func(k int) (bson.Raw, error) {
				at := float64(farFuture.Unix()) + float64(k)
				if k%(size.n/100) == 0 {
					at = float64(pastTime.Unix() + int64(k))
				}
				return template.withIDAndTime(nthID(k), at), nil
			})
			if err != nil {
				return err
			}
			m.variants = append(m.variants, claimVariant(size.name, store, nil))
		}
		return b.measureRows(ctx, t, m, rows)
	}}
}
