// Peer is a process that shares a database with others, which may be of another release:
//
//	peer URI DATABASE NAME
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
	if len(os.Args) != 4 {
		fmt.Fprintln(os.Stderr, "usage: peer URI DATABASE NAME")
		os.Exit(2)
	}
	if err := run(context.Background(), os.Args[1], os.Args[2], os.Args[3]); err != nil {
		fmt.Fprintln(os.Stderr, "peer:", err)
		os.Exit(1)
	}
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
	// away tries to deliver what is due some hours from now, with all defaults, to a receiver
	// that is away.
	away(ctx context.Context, hours time.Duration) error
}

var errAway = errors.New("the receiver is away")

func run(ctx context.Context, uri, database, name string) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	defer func() { _ = client.Disconnect(ctx) }() // the process ends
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
		if err := do(ctx, what, workers[which], time.Duration(hours)*time.Hour); err != nil {
			fmt.Printf("%q\n", err.Error())
			continue
		}
		fmt.Println("done")
	}
	return commands.Err()
}

func do(ctx context.Context, what string, w worker, hours time.Duration) error {
	switch what {
	case "setup":
		return w.setup(ctx)
	case "write":
		return w.write(ctx)
	case "drain":
		return w.drain(ctx)
	case "both":
		return both(ctx, w)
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
