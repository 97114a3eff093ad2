// Bench compares mongostore with raw driver calls and with harel's algorithm on a real server.
// See README.md.
//
//	go run .                    run everything; write results.json and the plots
//	BENCH=prefix go run .       run the rows whose names have this prefix
//	BENCH_SHORT=1 go run .      smoke test; write nothing
//	BASE=old.json go run .      also print a comparison with an earlier run
//	go run . table|plot|pages   render results.json without measuring
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		stop()
		os.Exit(1)
	}
}

func run(ctx context.Context) error {
	if role := os.Getenv(envChildRole); role != "" {
		return runChild(ctx, role)
	}
	if len(os.Args) > 1 {
		return render(os.Args[1])
	}
	b := &benchRun{
		short:        os.Getenv("BENCH_SHORT") != "",
		rowPrefix:    os.Getenv("BENCH"),
		onlyTopology: os.Getenv("BENCH_TOPOLOGY"),
		start:        time.Now(),
	}
	if err := b.runAll(ctx); err != nil {
		return err
	}
	return b.finish()
}

const resultsFile = "results.json"

func render(command string) error {
	results, err := readResults(resultsFile)
	if err != nil {
		return err
	}
	switch command {
	case "table":
		printMarkdown(os.Stdout, results)
		return nil
	case "plot":
		return drawPlots(results)
	case "pages":
		return writePages("..", results)
	}
	return fmt.Errorf("unknown command %q: want table, plot or pages", command)
}

// benchRun holds the options and results of one invocation.
type benchRun struct {
	short                   bool
	rowPrefix, onlyTopology string
	start                   time.Time
	results                 []Result
	failures                []string // deterministic rows that missed their target
}

// benchmark is a group of rows that are measured together because they share data or a variant.
type benchmark struct {
	rows       []rowSpec
	topologies []string
	run        func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error
}

func allBenchmarks() []benchmark {
	return append([]benchmark{
		noiseBenchmark(1), noiseBenchmark(64),
		snapshotCommitBenchmark(1), snapshotCommitBenchmark(64),
		fullCommitBenchmark(1), fullCommitBenchmark(64),
		updateBenchmark(1), updateBenchmark(64),
		firstCommitBenchmark(), largeSnapshotBenchmark(), hopBenchmark(), historyBenchmark(),
		loadBenchmark(), allocsBenchmark(), throughputCurveBenchmark(), memoryBenchmark(), sweepBenchmark(),
	}, slices.Concat(relayBenchmarks(), outboxBenchmarks())...)
}

// runAll runs the selected benchmarks, with one server at a time.
func (b *benchRun) runAll(ctx context.Context) error {
	fmt.Printf("%d cores, %s, %s/%s, server cache %d GiB\n", runtime.NumCPU(), runtime.Version(), runtime.GOOS, runtime.GOARCH, cacheGB)
	for _, served := range [][]string{{standalone, standaloneW1}, {replicaset}} {
		if err := b.runOnServer(ctx, served); err != nil {
			return err
		}
	}
	if len(b.results) == 0 {
		return fmt.Errorf("no rows match BENCH=%q and BENCH_TOPOLOGY=%q", b.rowPrefix, b.onlyTopology)
	}
	return nil
}

// runOnServer runs the selected benchmarks on topologies that share a server. It starts no server if none is
// selected.
func (b *benchRun) runOnServer(ctx context.Context, served []string) error {
	var wanted []func(uri string) error
	for _, topology := range served {
		for _, p := range allBenchmarks() {
			if rows := b.selectedRows(p, topology); len(rows) > 0 {
				wanted = append(wanted, func(uri string) error { return b.runBenchmark(ctx, p, topology, uri, rows) })
			}
		}
	}
	if len(wanted) == 0 {
		return nil
	}
	server, err := openServer(ctx, served[0])
	if err != nil {
		return err
	}
	defer server.Stop()
	b.printServer(ctx, served[0], server.URI())
	for _, run := range wanted {
		if err := run(server.URI()); err != nil {
			return err
		}
	}
	return nil
}

func (b *benchRun) printServer(ctx context.Context, topology, uri string) {
	if t, err := newTestbed(topology, uri); err == nil {
		fmt.Printf("mongod %s\n", t.serverVersion(ctx))
		t.close()
	}
	printHeader(os.Stdout)
}

func (b *benchRun) selectedRows(p benchmark, topology string) (rows []rowSpec) {
	for _, on := range p.topologies {
		if on != topology || b.onlyTopology != "" && b.onlyTopology != topology {
			continue
		}
		for _, r := range p.rows {
			if strings.HasPrefix(r.name, b.rowPrefix) {
				rows = append(rows, r)
			}
		}
	}
	return rows
}

func (b *benchRun) runBenchmark(ctx context.Context, p benchmark, topology, uri string, rows []rowSpec) error {
	t, err := newTestbed(topology, uri)
	if err != nil {
		return err
	}
	defer t.close()
	if err := p.run(ctx, b, t, rows); err != nil {
		return fmt.Errorf("%s on %s: %w", rows[0].name, topology, err)
	}
	return nil
}

// size selects the workload size for a full or a smoke run.
func (b *benchRun) size(full, short int) int {
	if b.short {
		return short
	}
	return full
}

// measureRows runs the variants of m that the rows need, and reports the rows.
func (b *benchRun) measureRows(ctx context.Context, t *testbed, m measurement, rows []rowSpec) error {
	needed := map[string]bool{}
	for _, r := range rows {
		for _, name := range r.variantNames() {
			needed[name] = true
		}
	}
	var variants []variant
	for _, s := range m.variants {
		if needed[s.name] {
			variants = append(variants, s)
		}
	}
	m.variants = variants
	got, err := m.run(ctx)
	if err != nil {
		return err
	}
	for _, r := range rows {
		b.report(r, r.result(t.topology, m, got))
	}
	return nil
}

// report prints and records a result. A smoke run checks only the targets of deterministic rows.
func (b *benchRun) report(r rowSpec, res Result) {
	if b.short && !r.deterministic {
		res.Target = 0
	}
	res.print(os.Stdout)
	b.results = append(b.results, res)
	if r.deterministic && res.missesTarget() {
		b.failures = append(b.failures, res.Name)
	}
}

// finish saves the results, and returns an error if a deterministic row missed its target.
func (b *benchRun) finish() error {
	fmt.Printf("%d rows in %s\n", len(b.results), time.Since(b.start).Round(time.Second))
	if base := os.Getenv("BASE"); base != "" {
		old, err := readResults(base)
		if err != nil {
			return err
		}
		printComparison(os.Stdout, old, b.results)
	}
	if err := b.saveResults(); err != nil {
		return err
	}
	if len(b.failures) > 0 {
		return fmt.Errorf("deterministic rows missed their targets: %s", strings.Join(b.failures, ", "))
	}
	return nil
}

func (b *benchRun) saveResults() error {
	path := os.Getenv("BENCH_OUT")
	if path == "" && !b.short {
		path = resultsFile
	}
	if path == "" {
		return nil
	}
	if err := writeResults(path, b.results); err != nil || path != resultsFile {
		return err
	}
	all, err := readResults(path)
	if err != nil {
		return err
	}
	return drawPlots(all)
}
