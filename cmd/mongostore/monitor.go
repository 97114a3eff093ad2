package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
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
	x, err := a.openExecutions(ctx)
	switch {
	case err == nil && a.useFlow:
		return monitor.New(x.Store, opts), nil
	case err != nil && (a.useFlow || toExitError(err).exitCode != exitNotFound):
		return nil, err
	}
	pages, pagesErr := a.newMonitorOfBothStores(ctx, x, opts)
	if pages == nil {
		return nil, cmp.Or(pagesErr, err)
	}
	a.noteQueuesNotMonitored(ctx)
	return pages, nil
}

// newMonitorOfBothStores leaves out an absent store, and an unreadable store if the other one is readable. x is nil
// if the execution store is absent. The result is nil if there is nothing to show.
func (a *app) newMonitorOfBothStores(ctx context.Context, x *executionBackend, opts monitor.Options) (http.Handler, error) {
	executions, executionsErr := a.probeCollection(ctx, a.names.executions)
	deliveries, err := a.probeCollection(ctx, a.names.deliveries)
	if err = cmp.Or(executionsErr, err); err != nil {
		return nil, err
	}
	var store *mongostore.Store
	if x != nil {
		store = x.Store
	}
	if deliveries == collectionPresent {
		o, err := a.newOutboxBackend()
		if err != nil {
			return nil, err
		}
		opts.Outbox = o.Store
	}
	switch {
	case store == nil && opts.Outbox == nil:
		return nil, nil
	case executions == collectionForbidden && opts.Outbox != nil:
		return a.noteUnreadableStore(monitor.New(nil, opts), a.names.executions), nil
	case deliveries == collectionForbidden:
		return a.noteUnreadableStore(monitor.New(store, opts), a.names.deliveries), nil
	}
	return monitor.New(store, opts), nil
}

// noteUnreadableStore reports a store that the pages leave out, in the log and on the overview. That is no error,
// because the application may not have that store.
func (a *app) noteUnreadableStore(pages http.Handler, collection string) http.Handler {
	a.logf("this user may not read %s.%s, so that store is not shown if it exists", a.dbName, collection)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		pages.ServeHTTP(w, r.WithContext(admin.WithUnreadableStore(r.Context(), collection)))
	})
}

func (a *app) noteQueuesNotMonitored(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	names, _, err := listCollectionNames(ctx, a.client.Database(a.dbName), bson.D{})
	if err != nil {
		a.logf("cannot check whether the database also has workflow runs: %s", toExitError(err).problem)
	}
	for _, queue := range a.queuesAmong(names) {
		a.logf("the database also has workflow runs: see them with `mongostore monitor %s`", a.queueFlag(queue))
	}
}
