// Peers compares mongostore with river and DBOS for Go, which store their jobs in PostgreSQL.
// See ../README.md.
//
//	go run .                 run the rows with no-op handlers; write results.json
//	BENCH=prefix go run .    run the rows whose names have this prefix; write nothing
//	BENCH_SHORT=1 go run .   smoke test; write nothing
//	go run . slow            run the rows with slow handlers; write their results and table
//	go run . pages           write the tables of docs/performance.md from results.json
//
// The no-op rows need a MongoDB server in MONGOSTORE_TEST_URI, and the slow rows a replica set in
// MONGOSTORE_TEST_RS_URI. `make bench/peers` and `make bench/peers/slow` start these servers.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "bench/peers:", err)
		stop()
		os.Exit(1)
	}
}

func run(ctx context.Context) error {
	if name := os.Getenv(envChild); name != "" {
		return runChild(ctx, name)
	}
	if engine := os.Getenv(envWorker); engine != "" {
		return runWorkerProcess(ctx, engine)
	}
	switch command := strings.Join(os.Args[1:], " "); command {
	case "":
		return runNoop(ctx)
	case "slow":
		return runSlow(ctx)
	case "pages":
		return writePage()
	default:
		return fmt.Errorf("unknown command %q: want slow or pages", command)
	}
}

// runNoop measures the rows whose handlers do nothing.
func runNoop(ctx context.Context) error {
	mongo, err := openMongo("MONGOSTORE_TEST_URI", "bench/peers")
	if err != nil {
		return err
	}
	defer mongo.close()
	postgres, err := startPostgres(ctx)
	if err != nil {
		return err
	}
	defer postgres.stop()
	b := &noopBench{
		short: os.Getenv("BENCH_SHORT") != "", prefix: os.Getenv("BENCH"),
		peers: []peer{{mongostoreName, mongo}, {"river", postgres}, {"DBOS", postgres}},
	}
	got, err := b.run(ctx)
	if err != nil {
		return err
	}
	results, err := resultsOf(ctx, got, mongo, postgres)
	if err != nil {
		return err
	}
	results.print(os.Stdout)
	if b.short || b.prefix != "" {
		return nil
	}
	if old, err := readResults(); err == nil {
		results.Slow = old.Slow
	}
	return results.write()
}
