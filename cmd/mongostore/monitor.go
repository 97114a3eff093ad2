package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/webserver"
	"github.com/execstore/mongostore/monitor"
)

// monitorStarted is the -json output of the monitor subcommand. Scripts depend on its JSON field names.
type monitorStarted struct {
	URL      string `json:"url"`
	Database string `json:"database"`
	Actions  bool   `json:"actions"`
	Password bool   `json:"password"`
}

func monitorCommand(flags *flag.FlagSet) commandFunc {
	var access monitorAccess
	access.addFlags(flags)
	actions := flags.Bool("actions", false, "add the buttons that change data; without it, the pages are read-only")
	hidePayloads := flags.Bool("hide-payloads", false, "show only the size of states, events, inputs, trace steps and headers")
	return func(ctx context.Context, a *app, _ []string) error {
		address, allowed, err := access.resolve(a.getenv)
		if err != nil {
			return err
		}
		opts := monitor.Options{Actions: *actions, ControlActions: *actions, PermanentActions: *actions}
		if *hidePayloads {
			opts.Payload = func(p monitor.Payload) string { return fmt.Sprintf("(%d bytes hidden)", len(p.Data)) }
		}
		pages, err := a.newMonitor(ctx, opts)
		if err != nil {
			return err
		}
		listener, err := net.ListenTCP(networkOf(address), address)
		if err != nil {
			return usageErrorf("%s; choose another address with -listen", err)
		}
		if !address.IP.IsLoopback() {
			a.logf("listening on %s without encryption; use a trusted network or an HTTPS proxy", listener.Addr())
		}
		started := monitorStarted{webserver.URL(listener), a.dbName, *actions, allowed.Password != ""}
		if err := a.printMonitorStarted(started); err != nil {
			return errors.Join(err, listener.Close())
		}
		return webserver.Serve(ctx, listener, allowed, pages)
	}
}

func (a *app) printMonitorStarted(s monitorStarted) error {
	if a.jsonOutput {
		return a.printJSON(s)
	}
	mode := "read-only; -actions adds the buttons"
	if s.Actions {
		mode = "with actions"
	}
	a.printf("%s\nMonitoring database %s, %s. Press Ctrl-C to stop.\n", s.URL, s.Database, mode)
	return nil
}

// newMonitor returns the pages of the selected store. If the flags select none, they show both the execution store
// and the outbox, or whichever of them exists.
func (a *app) newMonitor(ctx context.Context, opts monitor.Options) (http.Handler, error) {
	if a.useOutbox {
		o, err := a.openOutbox(ctx)
		if err != nil {
			return nil, err
		}
		opts.Outbox = o.Store
		return monitor.New(nil, opts), nil
	}
	var store *mongostore.Store
	x, err := a.openExecutions(ctx)
	if err == nil {
		store = x.Store
	} else if a.useFlow || toExitError(err).exitCode != exitNotFound {
		return nil, err
	}
	if !a.useFlow && a.hasOutbox(ctx) {
		o, err := a.newOutboxBackend()
		if err != nil {
			return nil, err
		}
		opts.Outbox = o.Store
	}
	if store == nil && opts.Outbox == nil {
		return nil, err
	}
	a.noteQueuesNotMonitored(ctx)
	return monitor.New(store, opts), nil
}

func (a *app) hasOutbox(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	state, err := indexes.Inspect(ctx, a.client.Database(a.dbName).Collection(a.outboxPrefix+"deliveries"), indexes.Deliveries)
	return err == nil && state.Exists
}

func (a *app) noteQueuesNotMonitored(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	names, _ := a.client.Database(a.dbName).ListCollectionNames(ctx, bson.D{}) // on error, name no queue
	for _, queue := range a.queuesAmong(names) {
		if !a.useFlow {
			a.logf("the database also has workflow runs: see them with `mongostore monitor %s`", a.queueFlag(queue))
		}
	}
}
