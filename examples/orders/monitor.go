package main

import (
	"context"
	"errors"
	"net"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/internal/base/webserver"
	"github.com/execstore/mongostore/monitor"
)

// runWithMonitor serves the monitor on a free loopback port while run is running. If run succeeds, the monitor
// stays open until ctx ends.
func runWithMonitor(ctx context.Context, store *mongostore.Store, out *harness.Screen, run func() error) error {
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	served := make(chan error)
	go func() {
		served <- webserver.Serve(ctx, listener, webserver.Access{}, monitor.New(store, monitor.Options{Actions: true, ControlActions: true}))
	}()
	out.Line("orders: watch the orders at %s?refresh=5", webserver.URL(listener))
	if err := run(); err != nil {
		stop()
		return errors.Join(err, <-served)
	}
	out.Line("\norders: the monitor stays open at %s; press Ctrl-C to stop", webserver.URL(listener))
	return <-served
}
