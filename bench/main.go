// Bench measures mongostore on a replica set. `make bench` builds it and starts the server; see README.md.
//
//	bench         measure the rows that BENCH selects, and write them to results.json
//	bench pages   write the tables of the README, docs/performance.md and docs/benchmarks.md from the results files
package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/execstore/mongostore/bench/internal/pages"
)

func main() {
	slog.SetLogLoggerLevel(slog.LevelError) // the workloads provoke retries and takeovers, which a store would log
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		stop()
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string) error {
	switch {
	case len(args) == 0:
		return runBenchmarks(ctx, os.Getenv("BENCH"))
	case args[0] == "pages":
		return pages.Write("..")
	case args[0] == streamCommand && len(args) == 3:
		return runStreamChild(ctx, args[1], args[2])
	}
	return fmt.Errorf("unknown command %q: want pages", args[0])
}

// runBenchmarks measures the rows whose names have the prefix.
func runBenchmarks(ctx context.Context, prefix string) error {
	selected := selectBenchmarks(prefix)
	if len(selected) == 0 {
		return fmt.Errorf("no row starts with BENCH=%q", prefix)
	}
	t, err := openTestbed(ctx, os.Getenv("BENCH_SHORT") != "")
	if err != nil {
		return err
	}
	defer t.close()
	fmt.Println(t.environment)
	printHeader()
	var missed []error
	for _, b := range selected {
		results, err := b.measure(ctx, t)
		if err != nil {
			return fmt.Errorf("%s: %w", b.rows[0].name, err)
		}
		for i, result := range results {
			if row := b.rows[i]; row.missesTarget(result.Ratio) {
				missed = append(missed, fmt.Errorf("%s missed its target: the ratio %v exceeds %v", row.name, result.Ratio, row.maxRatio))
			}
		}
		if !t.short {
			if err := mergeResults(resultsFile, results); err != nil {
				return err
			}
		}
	}
	return errors.Join(missed...)
}

// benchmark is a group of rows that are measured in the same rounds.
type benchmark struct {
	rows []row
	run  func(ctx context.Context, t *testbed, rows []row) (samples, error) // nil for an overload row
}

func selectBenchmarks(prefix string) (selected []benchmark) {
	for _, b := range allBenchmarks() {
		b.rows = slices.DeleteFunc(b.rows, func(r row) bool { return !strings.HasPrefix(r.name, prefix) })
		if len(b.rows) > 0 {
			selected = append(selected, b)
		}
	}
	return selected
}

// measure runs the benchmark, and prints and returns a result for each row.
func (b benchmark) measure(ctx context.Context, t *testbed) (results []result, err error) {
	if b.run == nil {
		measured, err := measureOverload(ctx, t, b.rows[0])
		return []result{measured}, err
	}
	start := time.Now()
	got, err := b.run(ctx, t, b.rows)
	if err != nil {
		return nil, err
	}
	if err := t.dropDatabases(ctx); err != nil {
		return nil, err
	}
	for _, r := range b.rows {
		measured := r.result(got, t.environment)
		measured.print(time.Since(start))
		results = append(results, measured)
	}
	return results, nil
}
