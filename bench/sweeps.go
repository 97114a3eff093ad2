package main

import (
	"context"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// The sweep, ack and list rows run the same query on collections of different sizes that hold equally many
// matches.

// sweepQuery is a call whose cost must not depend on the size of the collection.
type sweepQuery struct {
	name string
	ops  int // operations per round
	// run returns the number of items that the call returned.
	run            func(ctx context.Context, s *mongostore.Store, p *dataset, i int) (int, error)
	runHarel       func(ctx context.Context, p *dataset, i int) error
	consumesEvents bool // the call consumes the pending events
}

func sweepQueries() []sweepQuery {
	return []sweepQuery{
		{name: "sweep/outbox", ops: 20,
			run: func(ctx context.Context, s *mongostore.Store, _ *dataset, _ int) (int, error) {
				entries, err := s.PendingOutbox(ctx, pendingCount)
				return len(entries), err
			},
			runHarel: func(ctx context.Context, p *dataset, _ int) error {
				entries, err := p.harel.pending(ctx, "outbox")
				return checkPendingCount(len(entries), err)
			}},
		{name: "sweep/spawns", ops: 20,
			run: func(ctx context.Context, s *mongostore.Store, _ *dataset, _ int) (int, error) {
				entries, err := s.PendingSpawns(ctx, pendingCount)
				return len(entries), err
			},
			runHarel: func(ctx context.Context, p *dataset, _ int) error {
				entries, err := p.harel.pending(ctx, "spawns")
				return checkPendingCount(len(entries), err)
			}},
		{name: "sweep/timers", ops: 20,
			run: func(ctx context.Context, s *mongostore.Store, _ *dataset, _ int) (int, error) {
				timers, err := s.DueTimers(ctx, sweepTime, pendingCount)
				return len(timers), err
			},
			runHarel: func(ctx context.Context, p *dataset, _ int) error {
				due, err := p.harel.dueTimers(ctx, float64(sweepTime.Unix()))
				return checkPendingCount(len(due), err)
			}},
		{name: "ack/outbox", ops: pendingCount, consumesEvents: true,
			run: func(ctx context.Context, s *mongostore.Store, p *dataset, i int) (int, error) {
				return 0, s.AckOutbox(ctx, p.outbox[i])
			},
			runHarel: func(ctx context.Context, p *dataset, i int) error {
				return p.harel.ackOutbox(ctx, p.outbox[i*37%pendingCount].Seq) // spread the acks over the collection
			}},
		{name: "list/status", ops: 50,
			run: func(ctx context.Context, s *mongostore.Store, p *dataset, _ int) (int, error) {
				return countListed(ctx, s, mongostore.ListOptions{Statuses: []string{rareStatus}, Limit: p.rarePageSize()})
			},
			runHarel: func(ctx context.Context, p *dataset, _ int) error {
				return p.harel.list(ctx, rareStatus, 0, p.rarePageSize())
			}},
		{name: "list/labels", ops: 50,
			run: func(ctx context.Context, s *mongostore.Store, p *dataset, _ int) (int, error) {
				return countListed(ctx, s, mongostore.ListOptions{Labels: rareLabels, Limit: p.rarePageSize()})
			},
			runHarel: func(ctx context.Context, p *dataset, _ int) error { // harel has no labels, so it filters by status
				return p.harel.list(ctx, rareStatus, 0, p.rarePageSize())
			}},
		{name: "list/deep", ops: 50,
			run: func(ctx context.Context, s *mongostore.Store, p *dataset, _ int) (int, error) {
				return countListed(ctx, s, mongostore.ListOptions{Limit: pageSize, Cursor: p.deepCursor})
			},
			runHarel: func(ctx context.Context, p *dataset, _ int) error {
				return p.harel.list(ctx, "", p.deepOffset, pageSize)
			}},
	}
}

// countListed returns the number of items in one page of List.
func countListed(ctx context.Context, s *mongostore.Store, opts mongostore.ListOptions) (int, error) {
	page, err := s.List(ctx, opts)
	if err != nil {
		return 0, err
	}
	return len(page.Items), nil
}

func checkPendingCount(entries int, err error) error {
	if err == nil && entries != pendingCount {
		return fmt.Errorf("found %d entries, want %d", entries, pendingCount)
	}
	return err
}

// rarePageSize returns the number of executions with the rare status in the smallest dataset, so every
// dataset can fill such a page.
func (p *dataset) rarePageSize() int { return p.smallestN / 1000 }

func sweepCurveRowName(query, label string) string { return "curve/" + query + "/n=" + label }

var sizeLabels = []string{"10k", "100k", "1M"}

func sweepRows() (rows []rowSpec) {
	for _, q := range sweepQueries() {
		r := rowSpec{unit: "µs", better: lowerIsBetter, baseline: "10k"}
		r.name, r.ours, r.harel, r.target, r.note = q.name, "1M", "harel 1M", 1.5, "1,000,000 executions; baseline: the same call on 10,000"
		rows = append(rows, r)
		rows = append(rows, rowSpec{name: q.name + "/keys", unit: "keys examined", better: lowerIsBetter, ours: "keys", baseline: "allowed", target: 1, deterministic: true,
			note: "by explain, on 1,000,000 executions; baseline: a limit of 2 × returned + 20"})
		for _, label := range sizeLabels {
			r.name, r.ours, r.harel, r.target, r.note = sweepCurveRowName(q.name, label), label, "harel "+label, 0, "baseline: the same call on 10,000"
			rows = append(rows, r)
		}
	}
	return rows
}

func sweepBenchmark() benchmark {
	return benchmark{rows: sweepRows(), topologies: []string{standalone}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		sizes := []int{b.size(10_000, 1_000), b.size(100_000, 2_000), b.size(1_000_000, 5_000)}
		var all []*dataset
		for i, n := range sizes {
			p, err := newDataset(ctx, t, n, sizeLabels[i])
			if err != nil {
				return err
			}
			defer p.drop()
			p.smallestN = sizes[0]
			all = append(all, p)
		}
		for _, q := range sweepQueries() {
			if err := q.measure(ctx, b, t, all, rows); err != nil {
				return fmt.Errorf("%s: %w", q.name, err)
			}
		}
		return nil
	}}
}

// measure counts the index keys that the query examines, and times the query on every dataset. harel's
// version is slow, so it runs fewer times.
func (q sweepQuery) measure(ctx context.Context, b *benchRun, t *testbed, all []*dataset, rows []rowSpec) error {
	var timed []rowSpec
	for _, r := range rows {
		switch r.name {
		case q.name + "/keys":
			if err := q.countKeys(ctx, b, t, all[len(all)-1], r); err != nil {
				return err
			}
		case q.name, sweepCurveRowName(q.name, sizeLabels[0]), sweepCurveRowName(q.name, sizeLabels[1]), sweepCurveRowName(q.name, sizeLabels[2]):
			timed = append(timed, r)
		}
	}
	if len(timed) == 0 {
		return nil
	}
	m := measurement{workers: 1, ops: b.size(q.ops, 2), chunks: q.ops / 5, rounds: b.size(15, 1), metric: medianLatency}
	slow := measurement{workers: 1, ops: 1, rounds: b.size(3, 1), metric: medianLatency}
	for i, p := range all {
		ours, harel := variant{name: sizeLabels[i]}, variant{name: "harel " + sizeLabels[i]}
		ours.op = func(ctx context.Context, _, i int) error { _, err := q.run(ctx, p.store, p, i); return err }
		harel.op = func(ctx context.Context, _, i int) error { return q.runHarel(ctx, p, i) }
		if q.consumesEvents {
			ours.setup, harel.setup = p.restoreEvents, p.restoreEvents
		}
		m.variants, slow.variants = append(m.variants, ours), append(slow.variants, harel)
	}
	got, err := m.run(ctx)
	if err != nil {
		return err
	}
	harelSamples, err := slow.run(ctx)
	if err != nil {
		return err
	}
	for name, s := range harelSamples {
		got[name] = s
	}
	for _, r := range timed {
		b.report(r, r.result(t.topology, m, got))
	}
	return nil
}

// countKeys reports the index keys examined by all commands of the query.
func (q sweepQuery) countKeys(ctx context.Context, b *benchRun, t *testbed, p *dataset, r rowSpec) error {
	done, err := p.openRecordedStore()
	if err != nil {
		return err
	}
	defer done()
	if q.consumesEvents {
		if err := p.restoreEvents(ctx); err != nil {
			return err
		}
	}
	if _, err := q.run(ctx, p.recordedStore, p, 0); err != nil { // warm up, so that the next call shows the steady state
		return err
	}
	p.sent.Reset()
	returned, err := q.run(ctx, p.recordedStore, p, 0)
	if err != nil {
		return err
	}
	if q.consumesEvents {
		if err := p.restoreEvents(ctx); err != nil {
			return err
		}
	}
	keys := 0.0
	for _, sent := range p.sent.Commands() {
		n, err := keysExamined(ctx, t, p.db, sent.Body)
		if err != nil {
			return err
		}
		keys += float64(n)
	}
	one := func(v float64) *samples { return &samples{values: []float64{v}} }
	got := map[string]*samples{"keys": one(keys), "allowed": one(float64(2*returned + 20))}
	r.note = fmt.Sprintf("%d returned; %s", returned, r.note)
	b.report(r, r.result(t.topology, measurement{ops: 1}, got))
	return nil
}

// keysExamined returns the index keys that a command examines. It uses explain, which never writes.
func keysExamined(ctx context.Context, t *testbed, db string, command bson.Raw) (int64, error) {
	var all, kept bson.D
	if err := bson.Unmarshal(command, &all); err != nil {
		return 0, err
	}
	for _, e := range all {
		switch e.Key {
		case "lsid", "$db", "$clusterTime", "$readPreference", "readConcern", "writeConcern", "ordered": // explain rejects these fields
		default:
			kept = append(kept, e)
		}
	}
	if len(kept) > 0 && kept[0].Key == "getMore" {
		return 0, nil // already counted with the cursor's find
	}
	result, err := t.client.Database(db).RunCommand(ctx, bson.D{{Key: "explain", Value: kept}, {Key: "verbosity", Value: "executionStats"}}).Raw()
	if err != nil {
		return 0, err
	}
	return totalKeys(result), nil
}

// totalKeys sums totalKeysExamined over an explain result, which has one total per pipeline stage.
func totalKeys(result bson.Raw) (sum int64) {
	if n, ok := result.Lookup("totalKeysExamined").AsInt64OK(); ok {
		return n
	}
	elements, _ := result.Elements()
	for _, e := range elements {
		switch value := e.Value(); value.Type {
		case bson.TypeEmbeddedDocument:
			sum += totalKeys(value.Document())
		case bson.TypeArray:
			sum += totalKeys(bson.Raw(value.Array()))
		}
	}
	return sum
}
