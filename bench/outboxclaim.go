package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	driverevent "go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const (
	outboxWaitingCount = 500_000 // deliveries waiting behind one leased delivery
	outboxKeyCount     = 100_000
	outboxDueCount     = 100 // due deliveries in every fixture except "keys"
	maxClaimIndexKeys  = 60  // index keys that a claim may examine, regardless of the backlog
)

// outboxFixture is a data set on which claims are measured.
type outboxFixture struct {
	variant string
	insert  func(ctx context.Context, b *benchRun, o *outboxDB) error
}

func outboxFixtures() []outboxFixture {
	due := func(ctx context.Context, o *outboxDB, then func() error) error {
		if err := o.insertDue(ctx, outboxDueCount); err != nil {
			return err
		}
		return then()
	}
	return []outboxFixture{
		{"few", func(ctx context.Context, _ *benchRun, o *outboxDB) error { return o.insertDue(ctx, outboxDueCount) }},
		{"backlog", func(ctx context.Context, b *benchRun, o *outboxDB) error {
			return due(ctx, o, func() error { return o.insertWaiting(ctx, b.size(outboxWaitingCount, 2000)) })
		}},
		{"keys", func(ctx context.Context, b *benchRun, o *outboxDB) error {
			return o.insertDue(ctx, b.size(outboxKeyCount, 1000))
		}},
		{"few blocked", func(ctx context.Context, _ *benchRun, o *outboxDB) error {
			return due(ctx, o, func() error { return o.insertBlockedKeys(ctx, 100) })
		}},
		{"blocked", func(ctx context.Context, b *benchRun, o *outboxDB) error {
			return due(ctx, o, func() error { return o.insertBlockedKeys(ctx, b.size(outboxKeyCount, 1000)) })
		}},
	}
}

// outboxClaimBenchmark measures claims and the repair query with many waiting or blocked deliveries.
func outboxClaimBenchmark() benchmark {
	rows := []rowSpec{
		{name: "outbox/claim/backlog", ours: "backlog", baseline: "few", target: 1.2,
			note: "claim 10 of 100 due deliveries, with 500,000 waiting behind one leased delivery; baseline: none waiting"},
		{name: "outbox/claim/keys", ours: "keys", baseline: "few", target: 1.2,
			note: "claim 10 deliveries from 100,000 keys with one delivery each; baseline: 100 keys"},
		{name: "outbox/claim/keys/blocked", ours: "blocked", baseline: "few blocked", target: 1.2,
			note: "claim 10 of 100 due deliveries, with 100,000 keys blocked by a delayed delivery; baseline: 100 blocked keys"},
		{name: "outbox/repair", ours: "blocked", baseline: "by _id", target: 3,
			note: "the repair query with nothing to repair and 100,000 blocked keys, timed by the command monitor; baseline: a raw find by _id"},
	}
	for i := range rows {
		rows[i].unit, rows[i].better, rows[i].targetOn = "µs", lowerIsBetter, map[string]float64{replicaset: rows[i].target}
	}
	return benchmark{rows: rows, topologies: []string{replicaset}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		all := map[string]*outboxDB{}
		var claims []rowSpec
		m := measurement{workers: 1, ops: b.size(20, 2), chunks: b.size(10, 1), rounds: b.size(15, 1), metric: medianLatency}
		for _, p := range outboxFixtures() {
			if !slices.ContainsFunc(rows, func(r rowSpec) bool { return slices.Contains(r.variantNames(), p.variant) }) {
				continue
			}
			o, err := openOutbox(ctx, t, fmt.Sprintf("claim_%d", len(all)))
			if err != nil {
				return err
			}
			defer o.drop()
			start := time.Now()
			if err := p.insert(ctx, b, o); err != nil {
				return err
			}
			fmt.Printf("# outbox fixture %q inserted in %s\n", p.variant, time.Since(start).Round(time.Millisecond))
			all[p.variant] = o
			m.variants = append(m.variants, o.claimVariant(p.variant))
		}
		for _, r := range rows {
			switch r.name {
			case "outbox/repair":
				if err := measureRepairQuery(ctx, b, t, all["blocked"], r); err != nil {
					return err
				}
				continue
			case "outbox/claim/backlog":
				keys, byID, err := all["backlog"].countClaimIndexKeys(ctx)
				if err != nil {
					return err
				}
				r.note += fmt.Sprintf("; %d index keys examined to find deliveries and check their order (limit %d), and %d by _id", keys, maxClaimIndexKeys, byID)
				if keys > maxClaimIndexKeys {
					b.failures = append(b.failures, r.name+" (keys examined)")
				}
			}
			claims = append(claims, r)
		}
		if len(claims) == 0 {
			return nil
		}
		return b.measureRows(ctx, t, m, claims)
	}}
}

// countClaimIndexKeys explains every command of a steady-state claim and returns the index keys examined.
// found counts the keys for finding due deliveries and checking their order. byID counts lookups by _id,
// which examine one key per document for adjacent IDs and two otherwise.
func (o *outboxDB) countClaimIndexKeys(ctx context.Context) (found, byID int64, err error) {
	var sent mongotest.Commands
	monitored, err := newTestbed(o.t.topology, o.t.uri, options.Client().SetMonitor(sent.Monitor()))
	if err != nil {
		return 0, 0, err
	}
	defer monitored.close()
	s, err := o.newStore(monitored.client)
	if err != nil {
		return 0, 0, err
	}
	var commands []mongotest.Command
	for range 2 { // only the first claim also runs the repair query
		sent.Reset()
		ds, err := o.claim(ctx, s)
		if err != nil {
			return 0, 0, err
		}
		commands = sent.Commands()
		if err := o.unclaim(ctx, ds); err != nil {
			return 0, 0, err
		}
	}
	for _, command := range commands {
		n, err := keysExamined(ctx, o.t, o.name, command.Body)
		if err != nil {
			return 0, 0, err
		}
		if command.Name == "update" || command.Body.Lookup("filter", "_id").Type != 0 {
			byID += n
		} else {
			found += n
		}
	}
	return found, byID, nil
}

// outboxFinishedBenchmark counts the index keys that a claim examines when many deliveries are finished.
func outboxFinishedBenchmark() benchmark {
	const indexKeyLimit = 50
	r := rowSpec{name: "outbox/claim/finished", unit: "keys examined", better: lowerIsBetter, ours: "keys", baseline: "allowed", targetOn: map[string]float64{replicaset: 1}, deterministic: true,
		note: "index keys examined by a claim of 10, with 200,000 completed and 2,000 dead deliveries; baseline: a limit of 49"}
	return benchmark{rows: []rowSpec{r}, topologies: []string{replicaset}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		o, err := openOutbox(ctx, t, "finished")
		if err != nil {
			return err
		}
		defer o.drop()
		if err := o.insertDue(ctx, outboxDueCount); err != nil {
			return err
		}
		if err := o.insertFinished(ctx, b.size(200_000, 2000), b.size(2000, 20)); err != nil {
			return err
		}
		keys, byID, err := o.countClaimIndexKeys(ctx)
		if err != nil {
			return err
		}
		r := rows[0]
		r.note += fmt.Sprintf("; %d more by _id", byID)
		b.reportCount(t, r, "keys", float64(keys), indexKeyLimit-1)
		return nil
	}}
}

// reportCount reports a single count, with its limit as the baseline.
func (b *benchRun) reportCount(t *testbed, r rowSpec, name string, counted, allowed float64) {
	one := func(v float64) *samples { return &samples{values: []float64{v}} }
	b.report(r, r.result(t.topology, measurement{ops: 1}, map[string]*samples{name: one(counted), r.baseline: one(allowed)}))
}

// outboxFirstClaimBenchmark times the first claim after a bulk load, to detect a claim that processes the
// whole backlog.
func outboxFirstClaimBenchmark() benchmark {
	r := rowSpec{name: "outbox/claim/backlog/first", unit: "µs", better: lowerIsBetter, ours: "first", baseline: "steady", targetOn: map[string]float64{replicaset: 1.5},
		note: "the first claim of 10, excluding repair, 5 s after loading 100,000 waiting deliveries; baseline: claims without a backlog during those 5 s"}
	return benchmark{rows: []rowSpec{r}, topologies: []string{replicaset}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		var clock claimTimer
		monitored, err := newTestbed(t.topology, t.uri, options.Client().SetMonitor(clock.monitor()))
		if err != nil {
			return err
		}
		defer monitored.close()
		few, err := openOutbox(ctx, monitored, "steady")
		if err != nil {
			return err
		}
		defer few.drop()
		if err := few.insertDue(ctx, outboxDueCount); err != nil {
			return err
		}
		first, steady := &samples{}, &samples{}
		for range b.size(3, 1) {
			took, times, err := timeFirstClaim(ctx, b, monitored, &clock, few)
			if err != nil {
				return err
			}
			first.values, first.latencies = append(first.values, micros(took)), append(first.latencies, took)
			steady.values = append(steady.values, micros(quantile(times, 0.5)))
		}
		b.report(rows[0], rows[0].result(t.topology, measurement{ops: 1}, map[string]*samples{"first": first, "steady": steady}))
		return nil
	}}
}

// timeFirstClaim fills a new database and times its first claim. While the data is flushed it times claims on
// few, which also keeps the server warm: any claim is slower after 5 s of idleness.
func timeFirstClaim(ctx context.Context, b *benchRun, monitored *testbed, clock *claimTimer, few *outboxDB) (took time.Duration, steady []time.Duration, err error) {
	o, err := openOutbox(ctx, monitored, "first")
	if err != nil {
		return 0, nil, err
	}
	defer o.drop()
	if err := o.insertDue(ctx, outboxDueCount); err != nil {
		return 0, nil, err
	}
	if err := o.insertWaiting(ctx, b.size(outboxKeyCount, 1000)); err != nil {
		return 0, nil, err
	}
	for loaded := time.Now(); time.Since(loaded) < time.Duration(b.size(5000, 10))*time.Millisecond; {
		took, err := clock.timeClaim(ctx, few)
		if err != nil {
			return 0, nil, err
		}
		steady = append(steady, took)
	}
	took, err = clock.timeClaim(ctx, o)
	return took, steady, err
}

// claimTimer times a claim from its query for due deliveries, which excludes a preceding repair.
type claimTimer struct {
	mu    sync.Mutex
	began time.Time
}

func (c *claimTimer) monitor() *driverevent.CommandMonitor {
	return &driverevent.CommandMonitor{Started: func(_ context.Context, e *driverevent.CommandStartedEvent) {
		if e.CommandName != "find" || e.Command.Lookup("filter", "due_at").Type == 0 {
			return
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		c.began = time.Now()
	}}
}

func (c *claimTimer) timeClaim(ctx context.Context, o *outboxDB) (time.Duration, error) {
	ds, err := o.claim(ctx, o.store)
	ended := time.Now()
	if err != nil {
		return 0, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return ended.Sub(c.began), o.unclaim(ctx, ds)
}
