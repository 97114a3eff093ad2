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
	findServerFor = 10 * time.Second     // and connect to it, unless the connection string says how long
	readFor       = time.Minute          // one question to the server
	appName       = "mongostore command" // in the log of the server
)

// connect makes the client, without network work.
func (a *app) connect() error {
	if a.uri == "" {
		return usage("which server? Set MONGOSTORE_URI to its connection string, as `mongostore help` shows")
	}
	client, err := mongo.Connect(a.clientOptions())
	if err != nil {
		return usage("-uri %s", mongox.InvalidURIReason(a.uri, err))
	}
	a.client = client
	a.db = cmp.Or(a.db, mongox.URIDatabase(a.uri))
	a.unnamed = a.db == ""
	a.db = cmp.Or(a.db, "harel")
	a.outboxPrefix = cmp.Or(a.outboxPrefix, "outbox_")
	return nil
}

// clientOptions returns the command's defaults, overridden by the connection string. The driver can miss
// the discovery of a server until its next heartbeat, so several heartbeats must fit into findServerFor.
func (a *app) clientOptions() *options.ClientOptions {
	return options.Client().SetServerSelectionTimeout(findServerFor).SetHeartbeatInterval(time.Second).
		ApplyURI(a.uri).SetAppName(appName).SetMonitor(a.deleted.monitor())
}

// disconnect lets relays be woken for what was requeued. It does not wait long for a server that is away.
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

// open connects, and gives the store that the command is about.
func (a *app) open(ctx context.Context) (keeper, error) {
	if a.outbox {
		return a.openOutbox(ctx)
	}
	return a.openExecutions(ctx)
}

func (a *app) openExecutions(ctx context.Context) (*executions, error) {
	if err := a.connect(); err != nil {
		return nil, err
	}
	if _, err := mongostore.New(a.client, mongostore.Config{Database: a.db, Prefix: a.prefix}); err != nil {
		return nil, err // a name that no server takes
	}
	if err := a.reach(ctx, a.prefix+"executions", indexes.Executions); err != nil {
		return nil, err
	}
	return a.executions(ctx)
}

func (a *app) openOutbox(ctx context.Context) (*deliveries, error) {
	if err := a.connect(); err != nil {
		return nil, err
	}
	store, err := a.deliveries()
	if err == nil {
		err = a.reach(ctx, a.outboxPrefix+"deliveries", indexes.Deliveries)
	}
	return store, err
}

// executions is their store, with the settings that its processes have.
func (a *app) executions(ctx context.Context) (*executions, error) {
	db := a.client.Database(a.db)
	cfg := mongostore.Config{Database: a.db, Prefix: a.prefix, OpTimeout: readFor, OnDamaged: a.passedBy}
	stored, err := readSettings(ctx, db.Collection(a.prefix+"counters"))
	if err != nil && !mongox.HasCode(err, mongox.CodeUnauthorized) {
		return nil, err // with the defaults it could write differently from the programs
	}
	stored.apply(&cfg)
	store, err := mongostore.New(a.client, cfg)
	a.store = store
	return &executions{Store: store, app: a}, err
}

// deliveries is the store of the outbox.
func (a *app) deliveries() (*deliveries, error) {
	store, err := outbox.New(a.client, outbox.Config{Database: a.db, Prefix: a.outboxPrefix})
	if err != nil {
		return nil, err
	}
	return &deliveries{Deliveries: admin.ForOutbox(store), app: a,
		coll: a.client.Database(a.db).Collection(a.outboxPrefix + "deliveries")}, nil
}

// passedBy tells of a document that a listing went past.
func (a *app) passedBy(damage *mongostore.DamagedError) { a.note("%s", explain(damage)) }

// reach finds the server, and looks whether there is the collection that a command needs. Without its
// indexes the command works, and says why it is slow.
func (a *app) reach(ctx context.Context, name string, needed []indexes.Spec) error {
	ctx, cancel := context.WithTimeout(ctx, readFor)
	defer cancel()
	if err := a.client.Ping(ctx, readpref.Primary()); err != nil {
		return err
	}
	state, err := indexes.Look(ctx, a.client.Database(a.db).Collection(name), needed)
	switch {
	case mongox.IsRejection(err): // the user may not list indexes
	case err != nil:
		return err
	case !state.Exists:
		return a.nothingHere(ctx, name)
	case len(state.Missing) > 0:
		a.note("%s.%s lacks %s, so this reads much: call Store.Setup in the program", a.db, name, number(len(state.Missing), "index", "indexes"))
	}
	return nil
}
