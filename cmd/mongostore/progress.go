package main

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/event"
)

// showProgress displays a counter on stderr, if stderr is a terminal, until end is called.
func (a *app) showProgress(label string, done *atomic.Int64) (end func()) {
	if !a.errIsTerminal {
		return func() {}
	}
	stop, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		const clearLine = "\r\x1b[K"
		ticks := time.NewTicker(300 * time.Millisecond)
		defer ticks.Stop()
		for shown := false; ; shown = true {
			select {
			case <-stop:
				if shown {
					fmt.Fprint(a.err, clearLine)
				}
				return
			case <-ticks.C:
				fmt.Fprintf(a.err, "%s%d %s", clearLine, done.Load(), label)
			}
		}
	}()
	return sync.OnceFunc(func() { close(stop); <-stopped })
}

// deleteCounter monitors delete commands to track a purge, because Purge only returns a total.
type deleteCounter struct {
	collection string // count deletes from this collection only; empty disables counting
	deleted    atomic.Int64
	inFlight   sync.Map // request IDs of the delete commands awaiting a reply
}

func (d *deleteCounter) commandMonitor() *event.CommandMonitor {
	return &event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if from, _ := e.Command.Lookup("delete").StringValueOK(); from != "" && from == d.collection {
				d.inFlight.Store(e.RequestID, true)
			}
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if _, ours := d.inFlight.LoadAndDelete(e.RequestID); ours {
				n, _ := e.Reply.Lookup("n").AsInt64OK()
				d.deleted.Add(n)
			}
		},
	}
}
