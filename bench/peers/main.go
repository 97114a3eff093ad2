// Peers compares mongostore with river and DBOS for Go, which store their jobs in PostgreSQL.
// See ../README.md.
//
//	peers             measure the rows with no-op handlers
//	peers standalone  measure workflows and latencies on a standalone server
//	peers members     measure them on three members with a round trip of 5 ms
//	peers waits       measure delays after transactions, and the load of an idle engine
//	peers history     measure runs with many children
//	peers slow        measure the rows with slow handlers
//	peers sustained   measure minutes of full load, and a large backlog
//
// Each command also writes its rows to results.json, and the tables of the docs. `make bench/peers` builds the
// program and runs it, with SUITE as the command.
package main

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/execstore/mongostore/bench/internal/pages"
	"github.com/execstore/mongostore/internal/testenv/mongod"
)

func main() {
	slog.SetLogLoggerLevel(slog.LevelError) // the workloads provoke retries and takeovers, which a store would log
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
	if name := os.Getenv(envFlowWorker); name != "" {
		return runFlowWorker(ctx, name, os.Getenv(envChildURI))
	}
	switch command := strings.Join(os.Args[1:], " "); command {
	case "":
		return runNoop(ctx)
	case "standalone":
		return runStandalone(ctx)
	case "waits":
		return runWaits(ctx)
	case "members":
		return runMembers(ctx)
	case "history":
		return runHistory(ctx)
	case "slow":
		return runSlow(ctx)
	case "sustained":
		return runSustained(ctx)
	default:
		return fmt.Errorf("unknown command %q: want standalone, members, waits, history, slow or sustained", command)
	}
}

// runNoop measures the rows whose handlers do nothing.
func runNoop(ctx context.Context) error {
	replicaSet, err := openReplicaSet("bench/peers")
	if err != nil {
		return err
	}
	defer replicaSet.close()
	return compareWithPostgres(ctx, replicaSet, "", noopGroups(), noopTables)
}

// runStandalone measures workflows and latencies on a MongoDB server without replication. Its writes are faster even than those
// of a replica set of one member, which acknowledges them only once a millisecond.
func runStandalone(ctx context.Context) error {
	standalone, err := openServer(mongod.EnvURI, "bench/peers SUITE=standalone")
	if err != nil {
		return err
	}
	defer standalone.close()
	return compareWithPostgres(ctx, standalone, pages.StandalonePrefix, standaloneGroups(), loneTables)
}

// compareWithPostgres measures all peers, and publishes the rows with the prefix before their names.
func compareWithPostgres(ctx context.Context, mongo *mongoServer, prefix string, groups []rowGroup, tables []table) error {
	postgres, err := startPostgres(ctx)
	if err != nil {
		return err
	}
	defer postgres.stop()
	results, err := measureNoop(ctx, groups, append(mongostorePeers(mongo), peer{riverName, postgres}, peer{dbosName, postgres}))
	if err != nil {
		return err
	}
	results.print(tables...)
	return publish(func(all *Results) { all.replace(prefix, *results) })
}
