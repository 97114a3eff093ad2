package main

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/event"
)

// showProgress displays the value of done on stderr until the returned function is called. It displays
// nothing if stderr is not a terminal.
func (a *app) showProgress(label string, done *atomic.Int64) (end func()) {
	if !a.stderrIsTerminal {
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
					fmt.Fprint(a.stderr, clearLine)
				}
				return
			case <-ticks.C:
				fmt.Fprintf(a.stderr, "%s%d %s", clearLine, done.Load(), label)
			}
		}
	}()
	return sync.OnceFunc(func() { close(stop); <-stopped })
}

// deleteCounter counts deleted documents by monitoring the driver's delete commands. The purge subcommand
// shows this count as its progress, because Store.Purge reports only a final total.
type deleteCounter struct {
	collectionName     string // count deletes from this collection only; empty disables counting
	deletedCount       atomic.Int64
	inFlightRequestIDs sync.Map // delete commands that await a reply
}

func (d *deleteCounter) commandMonitor() *event.CommandMonitor {
	return &event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if from, _ := e.Command.Lookup("delete").StringValueOK(); from != "" && from == d.collectionName {
				d.inFlightRequestIDs.Store(e.RequestID, true)
			}
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if _, ours := d.inFlightRequestIDs.LoadAndDelete(e.RequestID); ours {
				n, _ := e.Reply.Lookup("n").AsInt64OK()
				d.deletedCount.Add(n)
			}
		},
	}
}
