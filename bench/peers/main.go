// Peers compares mongostore with river and DBOS for Go, which store their jobs in PostgreSQL.
// See ../README.md.
//
//	peers         run the rows with no-op handlers, and write results.json
//	peers slow    run the rows with slow handlers, and write their results and table
//	peers pages   write the tables of docs/performance.md from results.json
//
// `make bench/peers` and `make bench/peers/slow` build the program and start the MongoDB servers.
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
	standalone, err := openMongo("MONGOSTORE_TEST_URI", "bench/peers")
	if err != nil {
		return err
	}
	defer standalone.close()
	replicaSet, err := openMongo("MONGOSTORE_TEST_RS_URI", "bench/peers")
	if err != nil {
		return err
	}
	defer replicaSet.close()
	postgres, err := startPostgres(ctx)
	if err != nil {
		return err
	}
	defer postgres.stop()
	b, err := noopBenchFromEnv(standalone, replicaSet, postgres)
	if err != nil {
		return err
	}
	var got samples
	if err := withCPUProfile(func() (err error) { got, err = b.run(ctx); return err }); err != nil {
		return err
	}
	results, err := resultsOf(ctx, got, replicaSet, postgres)
	if err != nil {
		return err
	}
	fmt.Print("\n", results.markdown())
	if results.hasFlowRows() {
		fmt.Print("\n", results.flowMarkdown())
	}
	if !b.publish {
		return nil
	}
	if old, err := readResults(); err == nil {
		results.Slow = old.Slow
	}
	return results.write()
}
