// Command sigterm stops gracefully: a running step finishes, and the next process continues after it.
// The variables MONGOSTORE_URI and MONGOSTORE_DB select the server and the database.
//
//	go run ./examples/recipes/sigterm
//
// The first step lasts until you press Enter. Press Ctrl-C and then Enter, and start the program again.
package main

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"log"
	"log/slog"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

type warehouse struct{ enter <-chan struct{} }

func (w warehouse) order(c *flow.Context, item string) (string, error) {
	if err := flow.Do(c, "pack", w.pack); err != nil {
		return "", err
	}
	return item, flow.Do(c, "ship", func(context.Context) error {
		fmt.Println("shipped")
		return nil
	})
}

// pack stands for a slow call of another service.
func (w warehouse) pack(ctx context.Context) error {
	fmt.Println("packing until you press Enter")
	select {
	case <-w.enter:
		fmt.Println("packed")
		return nil
	case <-ctx.Done(): // not at the signal, but StopTimeout later; the next process then repeats the step
		return ctx.Err()
	}
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	context.AfterFunc(ctx, func() {
		stop() // a second signal ends the process at once
		fmt.Println("stopping")
	})
	uri := cmp.Or(os.Getenv("MONGOSTORE_URI"), "mongodb://localhost:27017")
	database := cmp.Or(os.Getenv("MONGOSTORE_DB"), "recipe_sigterm")
	store, err := mongostore.Connect(ctx, uri, mongostore.Config{Database: database, Logger: slog.Default()})
	check(err)
	e, err := flow.New(store, flow.Options{Strict: true})
	check(err)
	order := flow.Register(e, "order", warehouse{enter: watchEnterKey()}.order)
	_, err = order.Start(ctx, "order-1", "a book") // finds the run if it exists
	check(err)

	check(e.Run(ctx)) // returns after the signal, once running steps have ended
	closeCtx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	check(store.Close(closeCtx))
}

// watchEnterKey returns a channel that receives a value for each line of the standard input.
func watchEnterKey() <-chan struct{} {
	enter := make(chan struct{})
	go func() {
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			enter <- struct{}{}
		}
	}()
	return enter
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
