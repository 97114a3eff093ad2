package main

import (
	"context"
	"errors"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file finds the stores of a database, and what they hold. It needs only the find privilege.

type storeKind int

const (
	executionStoreKind storeKind = iota
	queueKind
	outboxKind
)

// foundStore is an execution store, a queue or an outbox.
type foundStore struct {
	kind           storeKind
	prefix         string // of its collections
	queue          string
	hasOtherPrefix bool // only another -prefix or -outbox-prefix would select it
}

// findStores returns the stores that the user can list. The execution store with the selected prefix comes first.
func (a *app) findStores(ctx context.Context) (stores []foundStore, _ error) {
	names, isPartial, err := listCollectionNames(ctx, a.client.Database(a.dbName), bson.D{})
	if mongox.IsRejection(err) { // the subcommand's own queries will report the cause
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	queues, err := a.discoverQueues(ctx, names, isPartial)
	if slices.Contains(names, a.configPrefix+"executions") {
		stores = append(stores, foundStore{kind: executionStoreKind, prefix: a.configPrefix})
	}
	for _, queue := range queues {
		stores = append(stores, foundStore{kind: queueKind, prefix: a.configPrefix + runformat.QueuePrefix(queue), queue: queue})
	}
	if slices.Contains(names, a.names.deliveries) {
		stores = append(stores, foundStore{kind: outboxKind, prefix: a.outboxPrefix})
	}
	for _, name := range names {
		if other, ok := storeOfCollection(name, names); ok && !slices.ContainsFunc(stores, other.hasSameCollections) {
			stores = append(stores, other)
		}
	}
	return stores, err
}

// storeOfCollection recognizes the main collection of a store with any prefix. The application may have its own "deliveries", so the store
// must have its other collections too.
func storeOfCollection(name string, all []string) (_ foundStore, ok bool) {
	if prefix, isMain := strings.CutSuffix(name, "executions"); isMain {
		ok = !isLimitsPrefix(prefix) && slices.Contains(all, prefix+notify.Collection)
		return foundStore{kind: executionStoreKind, prefix: prefix, hasOtherPrefix: true}, ok
	}
	prefix, isMain := strings.CutSuffix(name, "deliveries")
	ok = isMain && prefix != "" && slices.Contains(all, prefix+notify.Collection) && slices.Contains(all, prefix+"keys")
	return foundStore{kind: outboxKind, prefix: prefix, hasOtherPrefix: true}, ok
}

func (s foundStore) hasSameCollections(other foundStore) bool {
	return s.prefix == other.prefix && (s.kind == outboxKind) == (other.kind == outboxKind)
}

// minRestoredCounter is below the value to which after-restore raises every counter, even that of an unused store.
const minRestoredCounter = int64(1e15)

// isInUse reports whether a store has work or has had it. Its counters and keys outlast a purge, so a store that is empty for a moment does
// not send a command to another store. A store that the user may not read counts as in use.
func (a *app) isInUse(ctx context.Context, s foundStore) (bool, error) {
	type query struct {
		collection string
		filter     bson.D
	}
	usedCounters := append(document.AnyID([]string{document.Outbox.Name(), document.Spawns.Name()}),
		bson.E{Key: "n", Value: rawbson.Op("$lt", minRestoredCounter)})
	queries := []query{{"counters", usedCounters}, {"executions", bson.D{}}} // the first query needs only one shard
	if s.kind == outboxKind {
		queries = []query{{"keys", bson.D{}}, {"deliveries", bson.D{}}}
	}
	for _, q := range queries {
		opts := options.FindOne().SetHint(document.OnlyID).SetProjection(document.OnlyID)
		switch err := a.collection(s.prefix+q.collection).FindOne(ctx, q.filter, opts).Err(); {
		case err == nil, mongox.HasCode(err, mongox.CodeUnauthorized):
			return true, nil
		case !errors.Is(err, mongo.ErrNoDocuments):
			return false, err
		}
	}
	return false, nil
}

// holdsID reports whether a store has an event, a delivery or an execution with the ID, or the execution of the entry with the ID. It
// serves hints, and so ignores errors.
func (a *app) holdsID(ctx context.Context, s foundStore, id string) bool {
	holds := func(collection, id string) bool {
		found, _ := a.findAnyID(ctx, s.prefix+collection, []string{id})
		return found != ""
	}
	if s.kind == outboxKind {
		return holds("events", id) || holds("deliveries", id)
	}
	owner := admin.ExecutionIDOfEntryID(id)
	return holds("executions", id) || owner != "" && holds("executions", owner)
}
