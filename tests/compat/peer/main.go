// Peer is a test process that shares a database with processes of another version.
//
//	peer URI DATABASE NAME [JOURNAL]
//
// It reads one command per line from stdin and replies with one line. It must also compile with the latest release.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"sync"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

func main() {
	if len(os.Args) != 4 && len(os.Args) != 5 {
		fmt.Fprintln(os.Stderr, "usage: peer URI DATABASE NAME [JOURNAL]")
		os.Exit(2)
	}
	r := &receiver{name: os.Args[3]}
	if len(os.Args) == 5 {
		if err := r.openJournal(os.Args[4]); err != nil {
			fatal(err)
		}
	}
	if err := run(context.Background(), os.Args[1], os.Args[2], os.Args[3], r); err != nil {
		fatal(err)
	}
}

func fatal(err error) {
	fmt.Fprintln(os.Stderr, "peer:", err)
	os.Exit(1)
}

// worker runs peer commands against either the execution store or the outbox.
type worker interface {
	// setup creates the collections and indexes.
	setup(ctx context.Context) error
	// write adds entries to each execution or outbox key.
	write(ctx context.Context) error
	// drain delivers all due entries, including those of other peers.
	drain(ctx context.Context) error
	// run delivers entries until ctx is done.
	run(ctx context.Context) error
	// serve starts delivering to a slow receiver in the background.
	serve(ctx context.Context, r *receiver) error
}

func run(ctx context.Context, uri, database, name string, r *receiver) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	defer func() { _ = client.Disconnect(ctx) }() // the process is exiting
	serving, stop := context.WithCancel(ctx)
	defer stop() // stops the goroutines started by run and serve
	workers := map[string]worker{}
	if workers["executions"], err = newExecutionWorker(client, database, name); err != nil {
		return err
	}
	if workers["outbox"], err = newOutboxWorker(client, database, name); err != nil {
		return err
	}
	commands := bufio.NewScanner(os.Stdin)
	for commands.Scan() {
		var command, storeName string
		if _, err := fmt.Sscan(commands.Text(), &command, &storeName); err != nil {
			return err
		}
		if err := runCommand(serving, command, workers[storeName], r); err != nil {
			fmt.Printf("%q\n", err.Error())
			continue
		}
		fmt.Println("done")
	}
	return commands.Err()
}

func runCommand(ctx context.Context, command string, w worker, r *receiver) error {
	switch command {
	case "setup":
		return w.setup(ctx)
	case "write":
		return w.write(ctx)
	case "drain":
		return w.drain(ctx)
	case "write-and-deliver":
		return writeAndDeliver(ctx, w)
	case "run":
		go func() {
			if err := w.run(ctx); err != nil {
				fatal(err)
			}
		}()
		return nil
	case "serve":
		return w.serve(ctx, r)
	case "hang":
		r.hang.Store(true)
		return nil
	}
	return fmt.Errorf("unknown command %q", command)
}

// writeAndDeliver writes 20 times while delivering in the background.
func writeAndDeliver(ctx context.Context, w worker) error {
	running, stop := context.WithCancel(ctx)
	defer stop()
	var relay sync.WaitGroup
	var relayErr error
	relay.Go(func() { relayErr = w.run(running) })
	for range 20 {
		if err := w.write(ctx); err != nil {
			return err
		}
	}
	stop()
	relay.Wait()
	return relayErr
}
