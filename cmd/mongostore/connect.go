package main

import (
	"cmp"
	"context"
	"log/slog"
	"time"

	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/description"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/outbox"
)

const (
	serverSelectionTimeout = 10 * time.Second     // default; the connection string can override it
	operationTimeout       = time.Minute          // limits each operation on the server
	driverAppName          = "mongostore command" // identifies this client in the server log
)

// connect creates the client at its first call, and prints the warnings.
func (a *app) connect(ctx context.Context) error {
	if a.client == nil && a.connectErr == nil {
		a.connectErr = a.createClient(ctx)
	}
	if a.connectErr == nil || a.toExitError(a.connectErr).exitCode != exitUsage {
		for _, warning := range a.warnings {
			a.logf("%s", warning)
		}
		a.warnings = nil
	}
	return a.connectErr
}

// createClient also selects the database. It does not wait for a server, unless verifyAmbiguousHost needs to ping it.
func (a *app) createClient(ctx context.Context) error {
	a.uri = admin.TrimInvisible(a.uri)
	if a.uri == "" {
		return usageErrorf("no connection string: set MONGOSTORE_URI, MONGODB_URI or -uri; see `mongostore help`")
	}
	if _, given := a.line.given["uri"]; given {
		a.uriSource = "-uri"
	}
	if hasSplitPassword(a.uri) {
		return usageErrorf("%s is not a connection string that the driver accepts: %s", a.uriSource, escapeAdvice)
	}
	client, err := mongo.Connect(a.clientOptions())
	if err != nil {
		return usageErrorf("%s %s", a.uriSource, mongox.InvalidURIReason(a.uri, err))
	}
	a.client = client
	if err := a.verifyAmbiguousHost(ctx); err != nil {
		return err
	}
	a.dbName = cmp.Or(a.dbName, mongox.URIDatabase(a.uri))
	if a.dbName == "" {
		return usageErrorf("no database: set MONGOSTORE_DB or -db to the application's Config.Database; " +
			"if an earlier release ran without one, the data is in harel")
	}
	return nil
}

// clientOptions returns the driver options. The connection string overrides the command's defaults, except for the read preference. All
// reads go to the primary, because a preview from a lagging secondary could differ from what -yes then changes. The driver checks the
// servers every second, so that it notices a recovered server before the command times out.
func (a *app) clientOptions() *options.ClientOptions {
	opts := options.Client().SetServerSelectionTimeout(serverSelectionTimeout).SetHeartbeatInterval(time.Second).
		ApplyURI(a.uri).SetReadPreference(readpref.Primary()).SetAppName(driverAppName).SetMonitor(a.deleteCounter.commandMonitor())
	if opts.Direct != nil && *opts.Direct { // a direct connection ignores the read preference, so detect a secondary
		opts.SetServerMonitor(&event.ServerMonitor{ServerDescriptionChanged: func(e *event.ServerDescriptionChangedEvent) {
			a.readsSecondary.Store(e.NewDescription.Kind == description.ServerKindRSSecondary.String())
		}})
	}
	return opts.SetDialer(diagnosingDialer{usesTLS: opts.TLSConfig != nil})
}

// disconnect closes the store and the client, and waits only briefly if the server is unavailable.
func (a *app) disconnect() {
	if a.client == nil {
		return
	}
	if a.executionStore != nil {
		_ = a.executionStore.Close(context.Background()) // Close sends any unsent notifications of requeued entries; if that fails, relays find the entries by polling
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = a.client.Disconnect(ctx)
}

// openBackend connects and returns the outbox store if -outbox is set, and otherwise the selected queue
// or the execution store.
func (a *app) openBackend(ctx context.Context) (backend, error) {
	if a.useOutbox {
		return a.openOutbox(ctx)
	}
	x, err := a.openExecutions(ctx)
	if err != nil {
		return nil, err
	}
	return x.backend(), nil
}

// warnOfUnintendedStore adds a warning if the flags or variables may select a different store than the user intends.
func (a *app) warnOfUnintendedStore() {
	cmd := a.line.cmd
	if !cmd.opensBothStores {
		a.warnOfIgnoredPrefix()
	}
	if _, given := a.line.given["uri"]; cmd.changesData && !given && a.uriSource == "MONGODB_URI" {
		a.warnings = append(a.warnings, "MONGOSTORE_URI is not set, so the server is that of MONGODB_URI")
	}
}

// warnOfIgnoredPrefix warns if the only prefix on the command line belongs to the store that is not selected.
func (a *app) warnOfIgnoredPrefix() {
	executions := a.line.given["prefix"] != ""
	events := a.line.given["outbox-prefix"] != ""
	switch {
	case a.useOutbox && executions && !events:
		a.warnings = append(a.warnings, "-prefix is ignored with -outbox, which uses -outbox-prefix")
	case !a.useOutbox && events && !executions:
		a.warnings = append(a.warnings, "-outbox-prefix is ignored without -outbox")
	}
}

// connectAndValidateNames connects, and rejects an invalid database name or prefix.
func (a *app) connectAndValidateNames(ctx context.Context) error {
	if err := a.connect(ctx); err != nil {
		return err
	}
	_, err := mongostore.New(a.client, mongostore.Config{Database: a.dbName, Prefix: a.names.prefix})
	return err
}

func (a *app) openExecutions(ctx context.Context) (*executionBackend, error) {
	if err := a.connectAndValidateNames(ctx); err != nil {
		return nil, err
	}
	if err := a.verifyCollectionExists(ctx, a.names.executions, indexes.Executions); err != nil {
		return nil, err
	}
	return a.newExecutionBackend(ctx)
}

func (a *app) openOutbox(ctx context.Context) (*outboxBackend, error) {
	if err := a.connect(ctx); err != nil {
		return nil, err
	}
	store, err := a.newOutboxBackend()
	if err == nil {
		err = a.verifyCollectionExists(ctx, a.names.deliveries, indexes.Deliveries)
	}
	return store, err
}

// newExecutionBackend opens the execution store with the settings saved by the application's Store.Setup. If a
// queue is selected, it opens the queue's store, with the settings saved by Engine.Setup.
func (a *app) newExecutionBackend(ctx context.Context) (*executionBackend, error) {
	cfg, err := a.readConfig(ctx)
	if err != nil {
		return nil, err
	}
	store, err := mongostore.New(a.client, cfg)
	a.executionStore = store
	if err != nil || !a.useFlow {
		return &executionBackend{Executions: admin.ForStore(store), app: a}, err
	}
	engine, err := flow.New(store, flow.Options{Queue: a.queueName})
	if err != nil {
		return nil, err
	}
	return &executionBackend{Executions: admin.ForStore(engine.Store()), app: a, engine: engine}, nil
}

// discardLogger keeps the library's log out of the command's output, which reports problems in its own words.
var discardLogger = slog.New(slog.DiscardHandler)

func (a *app) newOutboxBackend() (*outboxBackend, error) {
	store, err := outbox.New(a.client, outbox.Config{Database: a.dbName, Prefix: a.outboxPrefix, Logger: discardLogger})
	if err != nil {
		return nil, err
	}
	return &outboxBackend{Deliveries: admin.ForOutbox(store), app: a, deliveriesColl: a.collection(a.names.deliveries)}, nil
}

func (a *app) warnDamagedDocument(damage *mongostore.DamagedError) {
	a.logf("%s", a.toExitError(damage))
}

// verifyCollectionExists pings the primary, verifies that the collection exists, and warns of missing indexes.
func (a *app) verifyCollectionExists(ctx context.Context, name string, wantIndexes []indexes.Spec) error {
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	if err := a.client.Ping(ctx, readpref.Primary()); err != nil {
		return err
	}
	if a.readsSecondary.Load() {
		a.logf("the server is a secondary, so the results may be out of date: remove directConnection, or connect to the primary")
	}
	state, err := indexes.Inspect(ctx, a.collection(name), wantIndexes)
	switch {
	case mongox.IsRejection(err): // the user lacks the listIndexes privilege
		return a.verifyCollectionIsNotAbsent(ctx, name)
	case err != nil:
		return err
	case !state.Exists:
		return a.missingCollectionError(ctx, name)
	case len(state.Missing) > 0:
		a.logf("%s.%s is missing %s, so queries will be slow: run `%s`",
			a.dbName, name, pluralize(len(state.Missing), "index", "indexes"), a.storeCommand("setup"))
	}
	return nil
}
