// Peers measures the store beside river and DBOS for Go, two engines that keep their work in
// PostgreSQL: the same jobs on the same machine, in turn. See ../README.md.
//
//	go run .                 the rows with no-op handlers; writes results.json
//	BENCH=prefix go run .    the rows whose names start so; writes nothing
//	BENCH_SHORT=1 go run .   each row once, tiny: that nothing rots; writes nothing
//	go run . slow            the rows with slow handlers; writes their part of results.json and their table
//	go run . pages           writes the tables of ../../docs/performance.md from results.json
//
// It needs a MongoDB server in MONGOSTORE_TEST_URI; `make bench/peers` brings one. The rows with
// slow handlers need a replica set in MONGOSTORE_TEST_RS_URI, which `make bench/peers/slow` starts.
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
	b := &bench{
		short: os.Getenv("BENCH_SHORT") != "", prefix: os.Getenv("BENCH"),
		peers: []peer{{ours, mongo}, {"river", postgres}, {"DBOS", postgres}},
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
