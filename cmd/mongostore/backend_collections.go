package main

import (
	"cmp"
	"context"
	"errors"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file names and finds collections and indexes. It must work for a user with the role in docs/privileges.md#privileges,
// which allows neither listCollections nor listIndexes.

// collectionNames holds the collections of the outbox, and those of the execution store or the selected queue.
type collectionNames struct {
	prefix                                           string // Config.Prefix, followed by the prefix of the selected queue, if any
	executions, counters, checkpoints, notifications string
	eventIDs                                         string
	deliveries, events, keys, outboxNotifications    string
	limits, limitNotifications                       string // used only if a queue is selected
}

// selectStore selects the queue a.queueName if useFlow is true, and otherwise the execution store. It sets a.names.
func (a *app) selectStore(useFlow bool) {
	a.useFlow = useFlow
	a.outboxPrefix = cmp.Or(a.outboxPrefix, "outbox_")
	p := a.configPrefix
	o := a.outboxPrefix
	if useFlow {
		p += runformat.QueuePrefix(a.queueName)
	}
	a.names = collectionNames{
		prefix: p, executions: p + "executions", counters: p + "counters", checkpoints: p + "checkpoints", notifications: p + notify.Collection,
		eventIDs:   p + document.MovedIDsCollection,
		deliveries: o + "deliveries", events: o + "events", keys: o + "keys", outboxNotifications: o + notify.Collection,
		limits: p + runformat.LimitsPrefix + "executions", limitNotifications: p + runformat.LimitsPrefix + notify.Collection,
	}
}

func (a *app) collection(name string) *mongo.Collection {
	return a.client.Database(a.dbName).Collection(name)
}

// listCollectionNames lists the collections that match filter. If the user lacks the listCollections privilege, it lists only the
// collections on which the user has some privilege, and isPartial is true.
func listCollectionNames(ctx context.Context, db *mongo.Database, filter bson.D) (names []string, isPartial bool, err error) {
	if names, err = db.ListCollectionNames(ctx, filter); !mongox.IsRejection(err) {
		return names, false, err
	}
	names, err = db.ListCollectionNames(ctx, filter, options.ListCollections().SetAuthorizedCollections(true))
	return names, true, err
}

type collectionState int

const (
	collectionAbsent collectionState = iota
	collectionPresent
	collectionForbidden // the user may not read it, so it may or may not exist
)

// probeCollection finds out whether a collection exists. If the server rejects every listing, it assumes that a
// collection exists if the user may read it.
func (a *app) probeCollection(ctx context.Context, name string) (collectionState, error) {
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	db := a.client.Database(a.dbName)
	names, isPartial, listErr := listCollectionNames(ctx, db, rawbson.Op("name", name))
	switch {
	case listErr != nil && !mongox.IsRejection(listErr):
		return collectionAbsent, listErr
	case len(names) > 0:
		return collectionPresent, nil
	case !isPartial:
		return collectionAbsent, nil
	}
	switch err := db.Collection(name).FindOne(ctx, rawbson.Op("_id", "")).Err(); {
	case mongox.HasCode(err, mongox.CodeUnauthorized):
		return collectionForbidden, nil
	case err != nil && !errors.Is(err, mongo.ErrNoDocuments):
		return collectionAbsent, err
	case listErr != nil:
		return collectionPresent, nil
	}
	return collectionAbsent, nil
}

// verifyCollectionIsNotAbsent returns an error if a collection does not exist. MongoDB treats a missing collection as empty, so a mistyped
// -db would otherwise report that nothing is stuck. A collection that the user may not read passes, because the next query reports the
// missing privilege.
func (a *app) verifyCollectionIsNotAbsent(ctx context.Context, name string) error {
	state, err := a.probeCollection(ctx, name)
	if err == nil && state == collectionAbsent {
		return a.missingCollectionError(ctx, name)
	}
	return err
}

// hasIndexWithKeys reports whether an existing collection has an index with the keys of spec, whatever its options. It needs no listIndexes
// privilege: it sends a query with those keys as the hint, which the server rejects if no such index exists.
func hasIndexWithKeys(ctx context.Context, coll *mongo.Collection, spec indexes.Spec) (bool, error) {
	filter := bson.D{}
	if spec.PartialField != "" {
		filter = rawbson.Op(spec.PartialField, rawbson.Op("$exists", true))
	}
	const codeBadValue = 2
	var serverErr mongo.ServerError
	switch err := coll.FindOne(ctx, filter, options.FindOne().SetHint(spec.Keys).SetProjection(rawbson.Op("_id", 1))).Err(); {
	case err == nil, errors.Is(err, mongo.ErrNoDocuments):
		return true, nil
	case mongox.HasCode(err, mongox.CodeIndexNotFound): // several indexes have these keys
		return true, nil
	case errors.As(err, &serverErr) && serverErr.HasErrorCodeWithMessage(codeBadValue, "hint"):
		return false, nil
	default:
		return false, err
	}
}

// findAnyID returns one of the IDs that a collection holds, or "" if it holds none of them.
func (a *app) findAnyID(ctx context.Context, name string, ids []string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	const overheadBytes = 1 << 10 // overstates the size of each ID, so that a batch holds only a few thousand IDs
	for _, batch := range mongox.SplitBatches(ids, func(id string) int { return len(id) + overheadBytes }) {
		doc, err := a.collection(name).FindOne(ctx, document.AnyID(batch), options.FindOne().SetProjection(document.OnlyID)).Raw()
		if !errors.Is(err, mongo.ErrNoDocuments) {
			return rawbson.String(doc.Lookup("_id")), err
		}
	}
	return "", nil
}

// selectedCollection returns the main collection of the store that the flags select.
func (a *app) selectedCollection() string {
	if a.useOutbox {
		return a.names.deliveries
	}
	return a.names.executions
}
