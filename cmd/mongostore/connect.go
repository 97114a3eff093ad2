package main

import (
	"cmp"
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/outbox"
)

const (
	serverSelectionTimeout = 10 * time.Second     // default; the connection string can override it
	readTimeout            = time.Minute          // limits each read from the server
	appName                = "mongostore command" // identifies this client in the server log
)

// connect creates the client and applies the default names. It does not wait for a server.
func (a *app) connect() error {
	if a.uri == "" {
		return usageErrorf("no connection string: set MONGOSTORE_URI or -uri; see `mongostore help`")
	}
	client, err := mongo.Connect(a.clientOptions())
	if err != nil {
		return usageErrorf("-uri %s", mongox.InvalidURIReason(a.uri, err))
	}
	a.client = client
	a.db = cmp.Or(a.db, mongox.URIDatabase(a.uri))
	a.usesDefaultDB = a.db == ""
	a.db = cmp.Or(a.db, "harel")
	a.outboxPrefix = cmp.Or(a.outboxPrefix, "outbox_")
	return nil
}

// clientOptions returns the command's defaults, overridden by the connection string. The driver can miss the
// discovery of a server until its next heartbeat, so several heartbeats must fit into serverSelectionTimeout.
func (a *app) clientOptions() *options.ClientOptions {
	return options.Client().SetServerSelectionTimeout(serverSelectionTimeout).SetHeartbeatInterval(time.Second).
		ApplyURI(a.uri).SetAppName(appName).SetMonitor(a.deleteCounter.commandMonitor())
}

// disconnect flushes pending notifications, which wake relays after a requeue, and closes the client. It
// waits only briefly for an unavailable server.
func (a *app) disconnect() {
	if a.client == nil {
		return
	}
	if a.store != nil {
		_ = a.store.Close(context.Background()) // a notification has its own timeout, and its loss only delays relays
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = a.client.Disconnect(ctx)
}

// openBackend connects and returns the store that -outbox selects.
func (a *app) openBackend(ctx context.Context) (backend, error) {
	if a.outbox {
		return a.openOutbox(ctx)
	}
	return a.openExecutions(ctx)
}

func (a *app) openExecutions(ctx context.Context) (*executionBackend, error) {
	if err := a.connect(); err != nil {
		return nil, err
	}
	if _, err := mongostore.New(a.client, mongostore.Config{Database: a.db, Prefix: a.prefix}); err != nil {
		return nil, err // invalid database name or prefix
	}
	if err := a.checkCollection(ctx, a.prefix+"executions", indexes.Executions); err != nil {
		return nil, err
	}
	return a.newExecutionBackend(ctx)
}

func (a *app) openOutbox(ctx context.Context) (*outboxBackend, error) {
	if err := a.connect(); err != nil {
		return nil, err
	}
	store, err := a.newOutboxBackend()
	if err == nil {
		err = a.checkCollection(ctx, a.outboxPrefix+"deliveries", indexes.Deliveries)
	}
	return store, err
}

// newExecutionBackend opens the execution store with the settings that the application stored in Setup.
func (a *app) newExecutionBackend(ctx context.Context) (*executionBackend, error) {
	db := a.client.Database(a.db)
	cfg := mongostore.Config{Database: a.db, Prefix: a.prefix, OpTimeout: readTimeout, OnDamaged: a.reportDamaged}
	stored, err := readSettings(ctx, db.Collection(a.prefix+"counters"))
	if err != nil && !mongox.HasCode(err, mongox.CodeUnauthorized) {
		return nil, err // default settings could write differently from the application
	}
	stored.apply(&cfg)
	store, err := mongostore.New(a.client, cfg)
	a.store = store
	return &executionBackend{Store: store, app: a}, err
}

func (a *app) newOutboxBackend() (*outboxBackend, error) {
	store, err := outbox.New(a.client, outbox.Config{Database: a.db, Prefix: a.outboxPrefix})
	if err != nil {
		return nil, err
	}
	return &outboxBackend{Deliveries: admin.ForOutbox(store), app: a,
		coll: a.client.Database(a.db).Collection(a.outboxPrefix + "deliveries")}, nil
}

// reportDamaged warns about a damaged document that a listing encountered.
func (a *app) reportDamaged(damage *mongostore.DamagedError) { a.logf("%s", toFailure(damage)) }

// checkCollection pings the primary, verifies that the collection exists, and warns of missing indexes.
func (a *app) checkCollection(ctx context.Context, name string, needed []indexes.Spec) error {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	if err := a.client.Ping(ctx, readpref.Primary()); err != nil {
		return err
	}
	state, err := indexes.Inspect(ctx, a.client.Database(a.db).Collection(name), needed)
	switch {
	case mongox.IsRejection(err): // the user lacks the listIndexes privilege
	case err != nil:
		return err
	case !state.Exists:
		return a.missingCollectionError(ctx, name)
	case len(state.Missing) > 0:
		a.logf("%s.%s is missing %s, so queries will be slow: call Store.Setup in the application", a.db, name, pluralize(len(state.Missing), "index", "indexes"))
	}
	return nil
}
