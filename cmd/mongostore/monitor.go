package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/webserver"
	"github.com/execstore/mongostore/monitor"
)

// monitorStarted is the -json output of the monitor subcommand. Scripts depend on its JSON field names.
type monitorStarted struct {
	URL      string `json:"url"`
	Database string `json:"database"`
	Actions  bool   `json:"actions"`
	Password bool   `json:"password"`
}

var monitorCmd = subcommand{
	name:            "monitor",
	defineFlags:     monitorCommand,
	opensBothStores: true,
	summary:         "serve the web monitor, by default read-only and on loopback",
	help: `  It shows the execution store, the outbox and every queue that it finds, also
  later. With -outbox, -flow or -queue, it shows only that part.
`,
}

func monitorCommand(flags *flag.FlagSet) commandFunc {
	var access monitorAccess
	access.addFlags(flags)
	actions := flags.Bool("actions", false, "add the buttons that change data; without it, the pages are read-only")
	repairActions := flags.Bool("repair-actions", false, "with -actions, also add the buttons that rewind a run and resolve a step")
	hidePayloads := flags.Bool("hide-payloads", false, "show only the size of states, events, inputs, trace steps and headers")
	return func(ctx context.Context, a *app, _ []string) error {
		if *repairActions && !*actions {
			return usageErrorf("-repair-actions needs -actions")
		}
		address, allowed, err := access.resolve(a.getenv)
		if err != nil {
			return err
		}
		opts := monitor.Options{Actions: *actions, ControlActions: *actions, PermanentActions: *actions, BulkActions: *actions}
		opts.RepairActions = *repairActions
		if *hidePayloads {
			opts.Payload = func(p monitor.Payload) string { return fmt.Sprintf("(%d bytes hidden)", len(p.Data)) }
		}
		pages, err := a.newMonitor(ctx, opts)
		if err != nil {
			return err
		}
		if m, ok := pages.(*databaseMonitor); ok {
			defer m.close()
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

// newMonitor returns the web monitor for the queue or outbox that the flags select. Without such a flag, the monitor shows all stores and
// queues of the database.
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
	case err != nil && (a.useFlow || a.toExitError(err).exitCode != exitNotFound):
		return nil, err
	}
	m := &databaseMonitor{app: a, opts: opts, stores: map[string]*mongostore.Store{}}
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	if discoveryErr := m.refresh(ctx); discoveryErr != nil {
		return nil, discoveryErr
	}
	parts := m.current.Load()
	if parts.isEmpty() && err != nil {
		return nil, err
	}
	for _, collection := range parts.unreadable { // only a note, because the application may not use that store
		a.logf("this user may not read %s.%s, so that store is not shown if it exists", a.dbName, collection)
	}
	return m, nil
}
