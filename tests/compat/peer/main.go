// Peer is a process that shares a database with others, which may be of another release:
//
//	peer URI DATABASE NAME [JOURNAL]
//
// does what it reads, a command a line, and answers each with a line. It works by the API
// alone, so that it compiles with every release.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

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
		if err := r.open(os.Args[4]); err != nil {
			exit(err)
		}
	}
	if err := run(context.Background(), os.Args[1], os.Args[2], os.Args[3], r); err != nil {
		exit(err)
	}
}

func exit(err error) {
	fmt.Fprintln(os.Stderr, "peer:", err)
	os.Exit(1)
}

// worker is one of the two stores in this process.
type worker interface {
	// setup makes the collections and indexes.
	setup(ctx context.Context) error
	// write makes one entry of each execution, or key.
	write(ctx context.Context) error
	// drain delivers what is due, whoever wrote it.
	drain(ctx context.Context) error
	// run delivers until ctx ends.
	run(ctx context.Context) error
	// serve starts to deliver to a slow receiver in the background.
	serve(ctx context.Context, r *receiver) error
	// away tries to deliver what is due some hours from now, with all defaults, to a receiver
	// that is away.
	away(ctx context.Context, hours time.Duration) error
}

var errAway = errors.New("the receiver is away")

func run(ctx context.Context, uri, database, name string, r *receiver) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	defer func() { _ = client.Disconnect(ctx) }() // the process ends
	serving, stop := context.WithCancel(ctx)
	defer stop() // ends what serve has started
	workers := map[string]worker{}
	if workers["executions"], err = newExecutions(client, database, name); err != nil {
		return err
	}
	if workers["outbox"], err = newPublisher(client, database, name); err != nil {
		return err
	}
	commands := bufio.NewScanner(os.Stdin)
	for commands.Scan() {
		var what, which string
		var hours int
		if _, err := fmt.Sscan(commands.Text()+" 0", &what, &which, &hours); err != nil {
			return err
		}
		if err := do(serving, what, workers[which], r, time.Duration(hours)*time.Hour); err != nil {
			fmt.Printf("%q\n", err.Error())
			continue
		}
		fmt.Println("done")
	}
	return commands.Err()
}

func do(ctx context.Context, what string, w worker, r *receiver, hours time.Duration) error {
	switch what {
	case "setup":
		return w.setup(ctx)
	case "write":
		return w.write(ctx)
	case "drain":
		return w.drain(ctx)
	case "both":
		return both(ctx, w)
	case "serve":
		return w.serve(ctx, r)
	case "hang":
		r.hang.Store(true)
		return nil
	case "away":
		return w.away(ctx, hours)
	}
	return fmt.Errorf("unknown command %q", what)
}

// both writes for a while and delivers all the time.
func both(ctx context.Context, w worker) error {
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
