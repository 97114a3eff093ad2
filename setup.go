package mongostore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/shardkey"
)

// Setup creates the store's collections and indexes. Call it at startup: it is idempotent, and safe to call from many
// processes at once. It logs a warning if the settings that processes must agree on differ from those of the last
// Setup; see Config. It logs an error if the server lacks updates with an aggregation pipeline, which retries need.
//
// Without Setup the store works, more slowly, but it does not check the collation. With a case-insensitive one, a call
// for ID "a" may find or delete execution "A".
//
// Building indexes takes minutes for millions of documents. Config.OpTimeout does not limit the build. A deadline of
// ctx or the client's Timeout does, and the server then discards the partial indexes. See docs/operations.md#setup.
//
// Returns ErrInvalid if an existing index conflicts with a required one; the error names the difference.
// Returns ErrInvalid if a collection has a collation that does not compare IDs bytewise, or a shard key other than _id
// alone.
func (s *Store) Setup(ctx context.Context) error {
	ctx, err := rejectTransaction(ctx)
	if err != nil {
		return err
	}
	err = s.setUpCollections(ctx)
	if err == nil {
		s.warnIfShardedWithoutSeqBlock(ctx)
	}
	if err == nil || mongox.HasCode(err, mongox.CodeUnauthorized) { // a flow engine runs even if it lacks the privileges for Setup
		s.logIfNoPipelineUpdates(ctx)
	}
	return err
}

func (s *Store) logIfNoPipelineUpdates(ctx context.Context) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	mongox.LogIfNoPipelineUpdates(ctx, s.executions.Collection, s.cfg.Logger)
}

func (s *Store) setUpCollections(ctx context.Context) error {
	for _, coll := range []*mongo.Collection{s.executions.Collection, s.counters.Collection} {
		if err := s.createCollection(ctx, coll); err != nil {
			return wrapSetupErr(coll, err)
		}
	}
	if err := s.checkShardKeys(ctx); err != nil {
		return wrapSetupErr(s.executions.Collection, err)
	}
	if err := indexes.Create(ctx, s.withOpTimeout, s.executions.Collection, s.requiredIndexes()); err != nil {
		return wrapSetupErr(s.executions.Collection, err)
	}
	if !hook.KeepsStoredSettings(ctx) {
		s.recordSettings(ctx)
	}
	s.createNotifierCollection(ctx)
	return nil
}

// wrapSetupErr converts an index mismatch to a *ValidationError, and wraps any other error.
func wrapSetupErr(coll *mongo.Collection, err error) error {
	if m, ok := errors.AsType[*indexes.MismatchError](err); ok {
		return &ValidationError{Field: m.Name, Reason: m.Reason, cause: m.Unwrap()}
	}
	return wrapDriverError("set up", coll.Name(), err)
}

func (s *Store) createCollection(ctx context.Context, coll *mongo.Collection) error {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	return indexes.CreateCollection(ctx, coll)
}

// createNotifierCollection creates the collection through which processes wake each other's relays. A failure
// is only logged, because relays can poll instead.
func (s *Store) createNotifierCollection(ctx context.Context) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if err := s.notifier.CreateCollection(ctx); err != nil {
		s.cfg.Logger.Info("mongostore: failed to create the notification collection; relays will poll", "error", err)
	}
}

// Processes that share a database must agree on parts of Config. Setup stores these settings in the counters
// collection, and a process that finds different ones logs a warning. The check is advisory: a process
// without the privileges for it still works.

const settingsDocumentID = "settings"

func (s *Store) sharedSettings() bson.D {
	kinds := bson.A{}
	for _, kind := range []document.Kind{document.Outbox, document.Spawns, document.Timers} {
		if s.documentRules.Relayed.Has(kind) {
			kinds = append(kinds, kind.Field())
		}
	}
	codec := "binary"
	if s.usesJSON {
		codec = "json"
	}
	var concern bson.D
	if wc := s.cfg.WriteConcern; wc.W != nil {
		concern = append(concern, bson.E{Key: "w", Value: wc.W})
	}
	if wc := s.cfg.WriteConcern; wc.Journal != nil {
		concern = append(concern, bson.E{Key: "j", Value: *wc.Journal})
	}
	return bson.D{
		{Key: "relay_kinds", Value: kinds},
		{Key: "finished_statuses", Value: s.sortedFinishedStatuses()},
		{Key: "codec", Value: codec},
		{Key: "trace_max", Value: int64(max(s.cfg.TraceMax, -1))},
		{Key: "seq_blocks", Value: s.cfg.SeqBlock > 1},
		{Key: "write_concern", Value: concern},
	}
}

func (s *Store) sortedFinishedStatuses() []string {
	statuses := slices.Clone(s.cfg.FinishedStatuses)
	slices.Sort(statuses)
	return slices.Compact(statuses)
}

// recordSettings stores the Config settings that all processes must share, and logs a warning if they have
// changed. It keeps the last ten records, so that the mongostore command can spot processes that disagree.
func (s *Store) recordSettings(ctx context.Context) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	own := s.sharedSettings()
	last := bson.D{{Key: "$each", Value: bson.A{append(own[:len(own):len(own)], bson.E{Key: "at", Value: s.now()})}}, {Key: "$slice", Value: -10}}
	update := bson.D{
		{Key: "$set", Value: own}, {Key: "$push", Value: rawbson.Op("set_up", last)},
		// An old process that restarts ten times displaces all other records. The command's purge must still see that they disagreed.
		{Key: "$addToSet", Value: rawbson.Op("status_lists", s.sortedFinishedStatuses())},
	}
	before, err := s.counters.FindOneAndUpdate(ctx, document.ByID(settingsDocumentID), update, options.FindOneAndUpdate().SetUpsert(true))
	if err == nil { // otherwise there were no previous settings, or they are inaccessible
		s.logSettingsMismatch(before)
	}
}

func (s *Store) warnIfSettingsDiffer(ctx context.Context) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if stored, err := s.counters.FindOne(ctx, document.ByID(settingsDocumentID)).Raw(); err == nil {
		s.logSettingsMismatch(stored)
	}
}

// logSettingsMismatch logs a warning if a stored setting differs from this store's. A setting that is missing
// from stored is ignored, because an older record may lack it.
func (s *Store) logSettingsMismatch(stored bson.Raw) {
	own := rawbson.MustMarshal(s.sharedSettings())
	var differs []string
	for e := range rawbson.Elements(own) {
		storedValue := stored.Lookup(e.Key())
		if !rawbson.IsMissing(storedValue) && !storedValue.Equal(e.Value()) {
			differs = append(differs, fmt.Sprintf("%s is %s here but stored as %s", e.Key(), e.Value(), storedValue))
		}
	}
	if len(differs) > 0 {
		s.cfg.Logger.Warn("mongostore: this process's Config differs from the one that Setup last stored; "+
			"timers and events may stay undelivered: give all processes the same Config, then call Store.Adopt to reschedule them; "+
			"see docs/operations.md#changing-shared-settings",
			"collection", s.executions.Name(), "differs", strings.Join(differs, "; "))
	}
}

const backfillBatchSize = 200

// Adopt recomputes the fields that List, DueTimers, relays and Purge query, and returns the number of documents
// changed. It scans the whole collection in batches, is safe while writers run, and may be repeated at any time.
//
// The Python library harel does not maintain these fields. Call Adopt periodically while harel writes to the database,
// and once after it has stopped; see docs/harel.md. Also call it after a change of Config.FinishedStatuses: it then
// clears an execution's finish time, or sets it to the time of the last commit.
//
// Adopt repairs these fields if they are damaged, and reports each unreadable document to Config.OnDamaged. It does not
// change labels, because they cannot be derived from a snapshot.
//
// Returns ErrInvalid if ctx has an open transaction.
func (s *Store) Adopt(ctx context.Context) (int64, error) {
	ctx, err := rejectTransaction(ctx)
	if err != nil {
		return 0, err
	}
	if _, err := s.validatedNowSeconds(); err != nil { // Adopt stores the current time, so the clock must be in range
		return 0, err
	}
	var changed int64
	for after := ""; ; {
		docs, _, err := s.findPage(ctx, document.AdoptQuery(after, backfillBatchSize))
		if err != nil {
			return changed, wrapDriverError("adopt", "", err)
		}
		if len(docs) == 0 {
			return changed, nil
		}
		n, err := s.backfillQueryFields(ctx, docs)
		changed += n
		if err != nil {
			return changed, wrapDriverError("adopt", "", err)
		}
		after, _ = docs[len(docs)-1].Lookup("_id").StringValueOK()
	}
}

// backfillQueryFields repairs the fields that listings and relays query, with one update per document.
func (s *Store) backfillQueryFields(ctx context.Context, docs []bson.Raw) (changed int64, err error) {
	rules := s.documentRules
	rules.GuessesStatuses = hook.KeepsStoredSettings(ctx)
	writes := make([]mongo.WriteModel, 0, len(docs))
	for _, doc := range docs {
		s.reportIfUnreadable(doc)
		filter, update := rules.Adopt(doc, s.now())
		writes = append(writes, mongo.NewUpdateOneModel().SetFilter(filter).SetUpdate(update))
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	res, err := s.executions.BulkWrite(ctx, writes, options.BulkWrite().SetOrdered(false))
	if res != nil {
		changed = res.ModifiedCount
	}
	return changed, err
}

// reportIfUnreadable calls Config.OnDamaged if doc has an unreadable version, entry or snapshot.
func (s *Store) reportIfUnreadable(doc bson.Raw) {
	r := document.ReadFound(doc)
	if r.IsStub() && doc.Lookup("outbox").Type == 0 {
		return
	}
	r.Version()
	for _, entry := range r.Documents("outbox") {
		s.readOutboxEntry(r, entry)
	}
	for _, entry := range r.Documents("spawns") {
		readSpawnEntry(r, entry)
	}
	r.Timers()
	if doc.Lookup("data").Type != 0 {
		if data, text := r.Snapshot(); text {
			if _, err := document.RowOf(data); err != nil {
				r.SetDamage("data", "is not a valid JSON snapshot")
			}
		}
	}
	s.reportDamage(errorIfDocumentDamaged(r))
}

func (s *Store) requiredIndexes() []indexes.Spec {
	if s.flow.holdsLimits {
		return indexes.Limits
	}
	if !s.cfg.ClaimByDefinition {
		return indexes.Executions
	}
	byDefinition := indexes.Spec{Name: "definition_due_at", Keys: document.DefinitionDueIndex, PartialField: "due_at"}
	return append(slices.Clip(indexes.Executions), byDefinition)
}

// ShardOptions configures Store.Shard. The zero value suits any IDs.
type ShardOptions struct {
	// SplitAt lists up to 1,000 non-empty IDs in strictly ascending byte order. If it is empty, the shard key is
	// {_id: "hashed"}. Otherwise the key is {_id: 1}, which spreads the load only if IDs are random. The
	// collection is then split so that each listed ID starts a range, and the ranges go to the shards in turn,
	// in the byte order of the shards' names. For example, three IDs give each of four shards one range.
	SplitAt []string
}

const maxSplitPoints = 1000

func (o ShardOptions) validate() error {
	if len(o.SplitAt) > maxSplitPoints {
		return invalidFieldError("ShardOptions.SplitAt", fmt.Sprintf("has %d IDs; the limit is %d", len(o.SplitAt), maxSplitPoints))
	}
	for i, id := range o.SplitAt {
		field := fmt.Sprintf("ShardOptions.SplitAt[%d]", i)
		if err := validateRequiredText(field, id); err != nil {
			return err
		}
		if i > 0 && id <= o.SplitAt[i-1] {
			return invalidFieldError(field, "must be greater than the ID before it")
		}
	}
	return nil
}

// Shard does what Setup does, and shards the executions and their old event IDs. The store may hold data and be in use.
// Shard is idempotent and safe to call from many processes at once. After an interruption, call it again to continue.
//
// With a hashed key, an empty collection is spread over all shards at once, and existing documents stay on their shard
// until the cluster's balancer moves them. With opts.SplitAt, Shard itself moves the ranges and waits for them.
// Config.OpTimeout does not limit index builds and migrations; a deadline of ctx or the client's Timeout does.
//
// Shard needs more privileges than Setup; see docs/privileges.md#privileges. A sharded store should set Config.SeqBlock.
// See docs/sharding.md, which also describes the effects of a shard's outage.
//
// Returns ErrInvalid, and changes nothing, if opts is invalid, ctx has an open transaction, the server is not a router
// (mongos), the collection is already sharded by another key than opts asks for, or it has a unique index that does not
// start with _id. Also returns the errors of Setup.
func (s *Store) Shard(ctx context.Context, opts ShardOptions) error {
	ctx, err := rejectTransaction(ctx)
	if err != nil {
		return err
	}
	if err := opts.validate(); err != nil {
		return err
	}
	request := shardkey.Request{Collection: s.executions.Collection, Key: shardkey.Hashed("_id"), SplitAt: opts.SplitAt}
	if len(opts.SplitAt) > 0 {
		request.Key = shardkey.Ranged("_id")
	}
	movedIDs := shardkey.Request{Collection: s.movedIDs.Collection, Key: shardkey.Hashed(shardkey.ByToken.Field)}
	err = shardkey.Shard(ctx, s.withOpTimeout, s.setUpCollections, request, movedIDs)
	if err == nil {
		s.warnIfShardedWithoutSeqBlock(ctx)
	} else if errors.As(err, new(*indexes.MismatchError)) {
		return wrapSetupErr(s.executions.Collection, err)
	}
	return wrapDriverError("shard", s.executions.Name(), err)
}

// checkShardKeys rejects a shard key under which two shards could store the same ID.
func (s *Store) checkShardKeys(ctx context.Context) error {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if routing, err := s.executions.Routing(ctx); err != nil || !routing.IsSharded() {
		return err
	}
	return cmp.Or(
		shardkey.ByID.Check(ctx, s.executions.Collection, s.counters.Collection),
		shardkey.ByToken.Check(ctx, s.movedIDs.Collection),
	)
}

// warnIfShardedWithoutSeqBlock logs a warning if the executions are sharded and Config.SeqBlock is not above 1. The
// warning is only advice, so errors are ignored. It is omitted for a tool such as the mongostore command, whose Config
// says nothing about the application's.
func (s *Store) warnIfShardedWithoutSeqBlock(ctx context.Context) {
	if s.cfg.SeqBlock > 1 || hook.KeepsStoredSettings(ctx) || !s.executions.KnownRouting().IsSharded() {
		return
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if layout, err := shardkey.Read(ctx, s.executions.Collection); err == nil && layout.Key != nil {
		s.cfg.Logger.Warn("mongostore: "+shardkey.SeqBlockProblem+"; "+shardkey.SeqBlockAdvice, "collection", s.executions.Name())
	}
}
