package main

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Every operation runs once per round, including the warm-up round, and the variants alternate.
func TestVariantsAlternateAndRunEveryOp(t *testing.T) {
	var trail []string
	took := map[string]time.Duration{"a": 30 * time.Microsecond, "b": 10 * time.Microsecond}
	make := func(name string) variant {
		return variant{name: name, timedOp: func(_ context.Context, i int) (time.Duration, error) {
			trail = append(trail, name)
			return took[name], nil
		}}
	}
	m := measurement{workers: 1, ops: 4, chunks: 2, rounds: 7, metric: medianLatency, variants: []variant{make("a"), make("b")}}
	got, err := m.run(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if want := (7 + warmUpRounds) * 2 * 4; len(trail) != want {
		t.Fatalf("got %d operations, want %d", len(trail), want)
	}
	first := []string{"a", "a", "b", "b", "b", "b", "a", "a", "b", "b", "a", "a"}
	if !slices.Equal(trail[:len(first)], first) {
		t.Fatalf("variants ran in order %v, want %v", trail[:len(first)], first)
	}
	res := rowSpec{name: "x", ours: "a", baseline: "b", better: lowerIsBetter, target: 2}.result(standalone, m, got)
	if res.Ours != 30 || res.Baseline != 10 || res.Ratio != 3 || res.P99Ours != 30 || !res.missesTarget() {
		t.Fatalf("%+v", res)
	}
}

func TestWorkersShareOperations(t *testing.T) {
	done := make(chan int, 100)
	m := measurement{workers: 8, ops: 100, rounds: 1, metric: opsPerSecond}
	s := variant{name: "a", op: func(_ context.Context, _, i int) error { done <- i; return nil }}
	var seg roundStats
	seg.latencies = make([]time.Duration, m.ops)
	if err := m.runChunk(t.Context(), s, &seg, 0, m.ops); err != nil {
		t.Fatal(err)
	}
	seen := map[int]bool{}
	for range m.ops {
		seen[<-done] = true
	}
	if len(seen) != m.ops {
		t.Fatalf("got %d distinct operations, want %d", len(seen), m.ops)
	}
}

func TestWorseQuartileFollowsDirectionOfMetric(t *testing.T) {
	got := map[string]*samples{"a": {values: []float64{1, 2, 3, 4, 5}}, "b": {values: []float64{1, 1, 1, 1, 1}}}
	r := rowSpec{ours: "a", baseline: "b", better: lowerIsBetter}
	if res := r.result(standalone, measurement{}, got); res.Ratio != 3 || res.RatioWorse != 4 {
		t.Fatalf("%+v", res)
	}
	r.better = higherIsBetter
	if res := r.result(standalone, measurement{}, got); res.RatioWorse != 2 {
		t.Fatalf("%+v", res)
	}
}

func TestWriteResultsKeepsOtherRows(t *testing.T) {
	path := filepath.Join(t.TempDir(), "results.json")
	first := []Result{{Name: "a", Topology: replicaset, Ours: 1}, {Name: "a", Topology: standalone, Ours: 2}}
	if err := writeResults(path, first); err != nil {
		t.Fatal(err)
	}
	if err := writeResults(path, []Result{{Name: "a", Topology: standalone, Ours: 3}}); err != nil {
		t.Fatal(err)
	}
	got, err := readResults(path)
	if err != nil || len(got) != 2 || got[0].Ours != 3 || got[1].Ours != 1 {
		t.Fatalf("%+v, %v", got, err)
	}
	if err := os.WriteFile(path, []byte("{"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := writeResults(path, first); err == nil {
		t.Fatal("writeResults overwrote a file that it could not parse")
	}
}

func TestTemplateReplacesIDAndTime(t *testing.T) {
	at := float64(farFuture.Unix())
	raw := mustBSON(bson.D{{Key: "_id", Value: nthID(0)}, {Key: "data", Value: "x" + nthID(0)}, {Key: "timer_at", Value: at}})
	m := &docTemplate{raw: raw, idOffsets: findOffsets(raw, []byte(nthID(0))), timeOffsets: findOffsets(raw, encodeDouble(at))}
	doc := m.withIDAndTime(nthID(7), 5)
	if doc.Lookup("_id").StringValue() != nthID(7) || doc.Lookup("data").StringValue() != "x"+nthID(7) || doc.Lookup("timer_at").Double() != 5 {
		t.Fatal(doc)
	}
	if raw.Lookup("_id").StringValue() != nthID(0) {
		t.Fatal("withIDAndTime modified the template")
	}
}
