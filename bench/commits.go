package main

import (
	"context"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// executionsPerWorker returns how many executions each worker cycles through.
func executionsPerWorker(workers int) int {
	if workers == 1 {
		return 100
	}
	return 4
}

// seqBlockSize is Config.SeqBlock in the variants that set it.
const seqBlockSize = 1000

// executionSet describes the executions of one variant. Each worker has its own executions, so workers
// contend only in the server.
type executionSet struct {
	t       *testbed
	db      string
	workers int
	events  eventIDPool
}

func (f *executionSet) executionIndex(worker, i int) int {
	each := executionsPerWorker(f.workers)
	return worker*each + i%each
}

func (f *executionSet) size() int { return f.workers * executionsPerWorker(f.workers) }

// resetFunc returns an untimed setup step that empties the arrays of every document in coll and generates
// event IDs.
func (f *executionSet) resetFunc(coll string, ops int) func(context.Context) error {
	empty := bson.D{{Key: "outbox", Value: bson.A{}}, {Key: "spawns", Value: bson.A{}}, {Key: "trace", Value: bson.A{}}, {Key: "processed", Value: bson.A{}}}
	return func(ctx context.Context) error {
		f.events.refill(ops)
		_, err := f.t.rawCollection(f.db, coll).UpdateMany(ctx, bson.D{}, bson.D{{Key: "$set", Value: empty}})
		return err
	}
}

// commitVariant returns the variant that calls Store.Commit, with a full or a snapshot-only commit.
func (f *executionSet) commitVariant(ctx context.Context, name string, cfg mongostore.Config, extraBytes int, full bool, ops int) (variant, error) {
	cfg.Prefix = name + "_"
	store, err := f.t.openStore(ctx, f.db, cfg)
	if err != nil {
		return variant{}, err
	}
	orders := make([]*order, f.size())
	fast, err := f.t.withW1().openStore(ctx, f.db, cfg)
	if err != nil {
		return variant{}, err
	}
	for i := range orders {
		orders[i] = newOrder(newID(), extraBytes)
		if _, err := fast.Commit(ctx, orders[i], mongostore.Changes{}); err != nil {
			return variant{}, err
		}
	}
	s := variant{name: name, op: func(ctx context.Context, worker, i int) error {
		_, err := store.Commit(ctx, orders[f.executionIndex(worker, i)], mongostore.Changes{})
		return err
	}}
	if full {
		changes := fullChanges()
		s.setup = f.resetFunc(cfg.Prefix+"executions", ops)
		s.op = func(ctx context.Context, worker, i int) error {
			ch := changes
			ch.Processed = f.events.take()
			_, err := store.Commit(ctx, orders[f.executionIndex(worker, i)], ch)
			return err
		}
	}
	return s, nil
}

func (f *executionSet) baselineVariant(ctx context.Context, extraBytes int, full bool, ops int) (variant, error) {
	base := newBaseline(f.t.withW1().rawCollection(f.db, "baseline"))
	if err := base.insertOrders(ctx, f.size(), extraBytes); err != nil {
		return variant{}, err
	}
	base.coll = f.t.rawCollection(f.db, "baseline")
	s := variant{name: "baseline", op: func(ctx context.Context, worker, i int) error {
		return base.commitSnapshot(ctx, f.executionIndex(worker, i))
	}}
	if full {
		s.setup = f.resetFunc("baseline", ops)
		s.op = func(ctx context.Context, worker, i int) error {
			return base.commitFull(ctx, base.orders[f.executionIndex(worker, i)], f.events.take())
		}
	}
	return s, nil
}

func (f *executionSet) harelVariant(ctx context.Context, extraBytes int, full bool, ops int) (variant, error) {
	harel, fast := newHarelStore(f.t, f.db), newHarelStore(f.t.withW1(), f.db)
	orders := make([]*order, f.size())
	for i := range orders {
		orders[i] = newOrder(newID(), extraBytes)
		if err := fast.commit(ctx, orders[i], harelChanges{}); err != nil {
			return variant{}, err
		}
	}
	s := variant{name: "harel", op: func(ctx context.Context, worker, i int) error {
		return harel.commit(ctx, orders[f.executionIndex(worker, i)], harelChanges{})
	}}
	if full {
		changes, err := harelFullChanges()
		if err != nil {
			return variant{}, err
		}
		s.setup = f.resetFunc("harel_executions", ops)
		s.op = func(ctx context.Context, worker, i int) error {
			ch := changes
			ch.processed = f.events.take()
			return harel.commit(ctx, orders[f.executionIndex(worker, i)], ch)
		}
	}
	return s, nil
}

func harelFullChanges() (harelChanges, error) {
	var trace, input bson.D
	if err := bson.Unmarshal(mustBSON(sampleTraceStep()), &trace); err != nil {
		return harelChanges{}, err
	}
	if err := bson.Unmarshal(mustBSON(sampleChildInput()), &input); err != nil {
		return harelChanges{}, err
	}
	return harelChanges{
		emits:  []harelEmit{{target: "billing-7", event: sampleEvent()}},
		spawns: []harelSpawn{{child: newID(), rootPath: "Fulfil.Ship", context: input}},
		timers: []harelTimer{{path: timerPath, schedule: true, fireAt: float64(farFuture.Unix())}},
		trace:  trace,
	}, nil
}

// commitVariants returns four variants: the default Config, SeqBlock, the baseline and harel.
func commitVariants(ctx context.Context, t *testbed, db string, workers, extraBytes int, full bool, ops int) ([]variant, error) {
	f := func() *executionSet { return &executionSet{t: t, db: db, workers: workers} }
	ours, err := f().commitVariant(ctx, "ours", mongostore.Config{}, extraBytes, full, ops)
	if err != nil {
		return nil, err
	}
	block, err := f().commitVariant(ctx, "block", mongostore.Config{SeqBlock: seqBlockSize}, extraBytes, full, ops)
	if err != nil {
		return nil, err
	}
	raw, err := f().baselineVariant(ctx, extraBytes, full, ops)
	if err != nil {
		return nil, err
	}
	harel, err := f().harelVariant(ctx, extraBytes, full, ops)
	if err != nil {
		return nil, err
	}
	return []variant{ours, block, raw, harel}, nil
}

// commitMeasurement measures latency for one worker and throughput for several.
func commitMeasurement(b *benchRun, workers int) measurement {
	if workers == 1 {
		return measurement{workers: 1, ops: b.size(200, 10), chunks: 10, rounds: b.size(25, 1), metric: medianLatency}
	}
	return measurement{workers: workers, ops: b.size(32*workers, workers), rounds: b.size(25, 1), metric: opsPerSecond}
}

// commitRow returns a latency row for one worker and a throughput row for several.
func commitRow(name string, workers int, ours, base, harel string, target float64) rowSpec {
	r := rowSpec{name: fmt.Sprintf("%s/w=%d", name, workers), ours: ours, baseline: base, harel: harel, target: target, unit: "µs", better: lowerIsBetter}
	if workers > 1 {
		r.unit, r.better = "commits/s", higherIsBetter
	}
	return r
}

func commitBenchmark(rows []rowSpec, workers, extraBytes int, full bool) benchmark {
	return benchmark{rows: rows, topologies: topologies, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		db := t.database("commit")
		defer t.drop(db)
		m := commitMeasurement(b, workers)
		if extraBytes > 0 {
			m.ops = b.size(50, 10)
		}
		var err error
		if m.variants, err = commitVariants(ctx, t, db, workers, extraBytes, full, m.ops); err != nil {
			return err
		}
		return b.measureRows(ctx, t, m, rows)
	}}
}

func snapshotCommitBenchmark(workers int) benchmark {
	r := commitRow("commit/plain", workers, "ours", "baseline", "harel", 1.12)
	if workers > 1 {
		r.targetOn = map[string]float64{standalone: 0.88, standaloneW1: 0.92}
	}
	return commitBenchmark([]rowSpec{r}, workers, 0, false)
}

func fullCommitBenchmark(workers int) benchmark {
	targets := map[bool][4]float64{true: {2.1, 1.15, 0.8, 0.5}, false: {0.85, 0.92, 2}}[workers == 1]
	against := func(r rowSpec) rowSpec { r.note = "baseline: harel's algorithm"; return r }
	rows := []rowSpec{
		commitRow("commit/full", workers, "ours", "baseline", "harel", targets[0]),
		commitRow("commit/full/block", workers, "block", "baseline", "", targets[1]),
		against(commitRow("commit/full/seed", workers, "ours", "harel", "", targets[2])),
		against(commitRow("commit/full/block/seed", workers, "block", "harel", "", targets[3])),
	}
	return commitBenchmark(rows, workers, 0, true)
}

func largeSnapshotBenchmark() benchmark {
	r := commitRow("commit/data=256KiB", 1, "ours", "baseline", "harel", 1.10)
	r.note = "the snapshot has a 256 KiB string"
	return commitBenchmark([]rowSpec{r}, 1, 256<<10, false)
}

// noiseBenchmark compares the baseline with itself, to show the measurement error of a ratio.
func noiseBenchmark(workers int) benchmark {
	r := commitRow("noise/floor", workers, "a", "b", "", 0)
	r.note = "the same code on both sides"
	return benchmark{rows: []rowSpec{r}, topologies: topologies, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		db := t.database("noise")
		defer t.drop(db)
		m := commitMeasurement(b, workers)
		for _, name := range []string{"a", "b"} {
			f := &executionSet{t: t, db: db, workers: workers}
			s, err := f.baselineVariant(ctx, 0, false, m.ops)
			if err != nil {
				return err
			}
			s.name = name
			m.variants = append(m.variants, s)
		}
		return b.measureRows(ctx, t, m, rows)
	}}
}

// firstCommitBenchmark compares the first commit of an execution with a raw insert of the same fields.
func firstCommitBenchmark() benchmark {
	r := commitRow("commit/first", 1, "ours", "baseline", "harel", 1.10)
	return benchmark{rows: []rowSpec{r}, topologies: topologies, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		db := t.database("first")
		defer t.drop(db)
		store, err := t.openStore(ctx, db, mongostore.Config{})
		if err != nil {
			return err
		}
		m := commitMeasurement(b, 1)
		harel := newHarelStore(t, db)
		base := newBaseline(t.rawCollection(db, "baseline"))
		m.variants = []variant{
			firstCommitVariant("ours", m.ops, func(ctx context.Context, o *order) error {
				_, err := store.Commit(ctx, o, mongostore.Changes{})
				return err
			}),
			firstCommitVariant("baseline", m.ops, base.firstCommit),
			firstCommitVariant("harel", m.ops, func(ctx context.Context, o *order) error { return harel.commit(ctx, o, harelChanges{}) }),
		}
		return b.measureRows(ctx, t, m, rows)
	}}
}

// firstCommitVariant creates its orders in the untimed setup step.
func firstCommitVariant(name string, ops int, commit func(context.Context, *order) error) variant {
	fresh := make([]*order, ops)
	return variant{
		name: name,
		setup: func(context.Context) error {
			for i := range fresh {
				fresh[i] = newOrder(newID(), 0)
			}
			return nil
		},
		op: func(ctx context.Context, _, i int) error { return commit(ctx, fresh[i]) },
	}
}

// throughputCurveBenchmark measures the throughput of full commits by number of workers, for the plot.
func throughputCurveBenchmark() benchmark {
	var rows []rowSpec
	counts := []int{1, 2, 4, 8, 16, 32, 64}
	for _, n := range counts {
		r := rowSpec{unit: "commits/s", better: higherIsBetter}
		r.name, r.ours, r.baseline, r.harel = curveRowName("full", n), "ours", "baseline", "harel"
		rows = append(rows, r)
		r.name, r.ours, r.harel = curveRowName("block", n), "block", ""
		rows = append(rows, r)
	}
	return benchmark{rows: rows, topologies: []string{standalone}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		for _, n := range counts {
			if wanted := selectCurveRows(rows, n); len(wanted) > 0 {
				if err := measureCurvePoint(ctx, b, t, n, wanted); err != nil {
					return err
				}
			}
		}
		return nil
	}}
}

func curveRowName(mode string, workers int) string {
	return fmt.Sprintf("curve/%s/w=%d", mode, workers)
}

func selectCurveRows(rows []rowSpec, workers int) (wanted []rowSpec) {
	for _, r := range rows {
		if r.name == curveRowName("full", workers) || r.name == curveRowName("block", workers) {
			wanted = append(wanted, r)
		}
	}
	return wanted
}

func measureCurvePoint(ctx context.Context, b *benchRun, t *testbed, workers int, rows []rowSpec) error {
	db := t.database("curve")
	defer t.drop(db)
	m := measurement{workers: workers, ops: b.size(max(150, 24*workers), workers), rounds: b.size(9, 1), metric: opsPerSecond}
	var err error
	if m.variants, err = commitVariants(ctx, t, db, workers, 0, true, m.ops); err != nil {
		return err
	}
	return b.measureRows(ctx, t, m, rows)
}
