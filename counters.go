package mongostore

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/sequence"
)

// sequenceCounters implements sequence.Source with two documents in the counters collection. One holds the
// last sequence number of events, the other that of spawns.
type sequenceCounters struct {
	store        *Store
	findCommands [4]bson.Raw // prebuilt commands that read the event counter, the spawn counter or both, indexed by document.Kinds
}

func newSequenceCounters(s *Store) *sequenceCounters {
	c := &sequenceCounters{store: s}
	for set := range c.findCommands {
		wanted := []string{}
		for _, kind := range document.SequencedKinds {
			if document.Kinds(set).Has(kind) {
				wanted = append(wanted, kind.Name())
			}
		}
		c.findCommands[set] = rawbson.MustMarshal(bson.D{{Key: "find", Value: s.counters.Name()}, {Key: "filter", Value: document.AnyID(wanted)}, {Key: "singleBatch", Value: true}})
	}
	return c
}

// Increment reserves n sequence numbers and returns the last. All of them are greater than the parameter above. If the
// counter is missing or too low for that, as after a restore from a backup, Increment first raises it past all numbers
// in use. Otherwise a new event would reuse a number, and its receiver would drop it as a duplicate.
func (c *sequenceCounters) Increment(ctx context.Context, kind int, n, above int64, reservationID bson.ObjectID) (int64, error) {
	counterKind := document.Kind(kind)
	change := rawbson.Op("$inc", rawbson.Op("n", n))
	if !reservationID.IsZero() {
		change = append(change, bson.E{Key: "$set", Value: rawbson.Op("by", reservationID)})
	}
	for {
		last, err := c.updateCounter(ctx, counterKind, change)
		switch {
		case errors.Is(err, mongo.ErrNoDocuments):
			err = c.createCounter(ctx, counterKind, above)
		case err != nil || last-n >= above:
			return last, err
		default:
			err = c.upsertCounter(ctx, counterKind, "$max", safeCounterRestartValue(above))
		}
		if err != nil {
			return 0, wrapCounterErr(counterKind, err)
		}
	}
}

// Read implements sequence.Source.
func (c *sequenceCounters) Read(ctx context.Context, wanted sequence.Counts) (*[2]sequence.Counter, error) {
	ctx, cancel := c.store.withOpTimeout(ctx)
	defer cancel()
	set := 0
	for kind, n := range wanted {
		if n > 0 {
			set |= 1 << kind
		}
	}
	reply, err := c.store.counters.Database().RunCommand(ctx, c.findCommands[set]).Raw()
	if err != nil {
		return nil, err
	}
	if !rawbson.IsMissing(reply.Lookup("operationTime")) { // only replica set members report an operationTime
		return nil, nil
	}
	var found [2]sequence.Counter
	batch, _ := rawbson.LookupNested(reply, "cursor", "firstBatch").ArrayOK()
	for e := range rawbson.Elements(bson.Raw(batch)) {
		doc, _ := e.Value().DocumentOK()
		kind := document.Outbox
		if id, _ := rawbson.OptionalString(doc.Lookup("_id")); id == document.Spawns.Name() {
			kind = document.Spawns
		}
		found[kind].Last, _ = rawbson.WholeNumber(doc.Lookup("n"))
		found[kind].ReservationID, _ = doc.Lookup("by").ObjectIDOK()
	}
	return &found, nil
}

// IsOutcomeUnknown implements sequence.Source.
func (*sequenceCounters) IsOutcomeUnknown(err error) bool { return isOutcomeUnknown(err) }

// Standalone implements sequence.Source.
func (c *sequenceCounters) Standalone(ctx context.Context) bool { return c.store.isStandalone(ctx) }

// updateCounter applies change to a counter and returns its new value, or mongo.ErrNoDocuments if the counter
// does not exist.
func (c *sequenceCounters) updateCounter(ctx context.Context, kind document.Kind, change bson.D) (int64, error) {
	ctx, cancel := c.store.withOpTimeout(ctx)
	defer cancel()
	doc, err := c.store.counters.FindOneAndUpdate(ctx, document.ByID(kind.Name()), change, options.FindOneAndUpdate().SetReturnDocument(options.After))
	if errors.Is(err, mongo.ErrNoDocuments) {
		return 0, err
	}
	if err != nil {
		return 0, wrapCounterErr(kind, err)
	}
	return counterField(kind, doc, "n")
}

// counterField returns an integer field of a counter's document, or a *DamagedError.
func counterField(kind document.Kind, doc bson.Raw, field string) (int64, error) {
	n, ok := rawbson.WholeNumber(doc.Lookup(field))
	if !ok {
		return 0, &DamagedError{ExecutionID: kind.Name(), Field: "counters." + field, Reason: "is not an integer: " + doc.Lookup(field).String()}
	}
	return n, nil
}

func (c *sequenceCounters) createCounter(ctx context.Context, kind document.Kind, above int64) error {
	allocated, err := c.mayHaveUsedSequenceNumbers(ctx, kind)
	if err != nil {
		return err
	}
	start := int64(0)
	if allocated || above > 0 {
		start = safeCounterRestartValue(above)
	}
	return c.upsertCounter(ctx, kind, "$setOnInsert", start)
}

func (c *sequenceCounters) upsertCounter(ctx context.Context, kind document.Kind, operator string, n int64) error {
	ctx, cancel := c.store.withOpTimeout(ctx)
	defer cancel()
	update := rawbson.Op(operator, rawbson.Op("n", n))
	_, err := c.store.counters.FindOneAndUpdate(ctx, document.ByID(kind.Name()), update, options.FindOneAndUpdate().SetUpsert(true))
	if errors.Is(err, mongo.ErrNoDocuments) || mongo.IsDuplicateKeyError(err) {
		return nil // this upsert or another process created the counter
	}
	return err
}

// safeCounterRestartValue returns a value from which a lost counter can restart without reusing a number: the Unix time
// in microseconds, or minValue if that is larger. No counter is higher than that time, because commits use less than
// one number per microsecond, and TakeBlock shortens any block that would exceed it. The system clock is used, because
// Config.Clock may be frozen.
func safeCounterRestartValue(minValue int64) int64 { return max(minValue, time.Now().UnixMicro()) }

// mayHaveUsedSequenceNumbers reports whether any execution may have been given a sequence number of this
// kind. If so, a missing counter must not restart at zero. The answer is a guess: only the 1,000 executions
// with the lowest IDs (often the oldest) are checked.
func (c *sequenceCounters) mayHaveUsedSequenceNumbers(ctx context.Context, kind document.Kind) (bool, error) {
	docs, err := c.store.findExecutionDocs(ctx, document.LowestIDsQuery(1000))
	if mongox.HasCode(err, mongox.CodeUnauthorized) || err != nil && c.store.isSharded() && ctx.Err() == nil { // a shard may be unavailable
		return true, nil // the executions cannot be read, so assume that numbers were used; at worst the counter skips some
	}
	return slices.ContainsFunc(docs, func(doc bson.Raw) bool { return document.MayHaveSeqs(doc, kind) }), err
}

func wrapCounterErr(kind document.Kind, err error) error {
	if mongox.HasCode(err, mongox.CodeTypeMismatch) {
		return &DamagedError{ExecutionID: kind.Name(), Field: "counters.n", Reason: "is not a number", cause: err}
	}
	return wrapDriverError("allocate "+kind.Name()+" sequence numbers", "", err)
}

// rangeAllocators holds the allocators of ranges of sequence numbers, indexed by document.Kind.
type rangeAllocators [2]*sequence.RangeAllocator

func newRangeAllocators(s *Store) (all rangeAllocators) {
	counters := newSequenceCounters(s)
	for _, kind := range document.SequencedKinds {
		all[kind] = sequence.NewRangeAllocator(counters, int(kind), s.cfg.SeqBlock)
	}
	return all
}

// usesRanges reports whether each execution reserves a range of sequence numbers for its later commits. It does so on a
// sharded cluster if Config.SeqBlock is above 1, so that few commits need the shard that holds the counters.
func (s *Store) usesRanges(ctx context.Context) (bool, error) {
	if s.cfg.SeqBlock <= 1 {
		return false, nil
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	routing, err := s.executions.Routing(ctx)
	return err == nil && routing.IsSharded(), err
}

// allocate gives a commit its sequence numbers, and the ends of the ranges that hold them.
func (all rangeAllocators) allocate(ctx context.Context, c *document.Commit) (err error) {
	var first, rangeLast [2]int64
	for _, kind := range document.SequencedKinds {
		if c.Count(kind) == 0 {
			continue
		}
		owned := c.Base.SeqRanges[kind]
		request := sequence.RangeRequest{Count: c.Count(kind), Highest: c.Base.SeqHigh[kind], RangeLast: owned.Last, Fresh: owned.Interrupted}
		if first[kind], rangeLast[kind], err = all[kind].Allocate(ctx, request); err != nil {
			return err
		}
	}
	c.SetSeqs(first, rangeLast)
	return nil
}

// maxClockSkew is how far the clock of a process that restarts a lost counter may be behind those of the others.
const maxClockSkew = time.Minute

// TakeBlock implements sequence.BlockSource. The ranges that executions reserve (see usesRanges) can use up more than
// one number per microsecond, so TakeBlock shortens a block that would take the counter past the Unix time in
// microseconds. safeCounterRestartValue relies on that limit, which also keeps numbers below 2^53.
func (c *sequenceCounters) TakeBlock(ctx context.Context, counter int, minSize, maxSize, above int64) (sequence.Block, error) {
	kind := document.Kind(counter)
	for {
		block, err := c.raiseCounter(ctx, kind, minSize, maxSize)
		switch {
		case errors.Is(err, mongo.ErrNoDocuments):
			err = c.createCounter(ctx, kind, above)
		case err != nil || block.First > above:
			return block, err
		default:
			err = c.upsertCounter(ctx, kind, "$max", safeCounterRestartValue(above))
		}
		if err != nil {
			return sequence.Block{}, wrapCounterErr(kind, err)
		}
	}
}

// raiseCounter applies document.TakeBlockUpdate. It returns mongo.ErrNoDocuments if the counter does not exist.
func (c *sequenceCounters) raiseCounter(ctx context.Context, kind document.Kind, minSize, maxSize int64) (sequence.Block, error) {
	ctx, cancel := c.store.withOpTimeout(ctx)
	defer cancel()
	now := time.Now()
	update := document.TakeBlockUpdate(minSize, maxSize, now.Add(-maxClockSkew).UnixMicro(), now.UnixMicro())
	opts := options.FindOneAndUpdate().SetReturnDocument(options.After)
	doc, err := c.store.counters.FindOneAndUpdate(ctx, document.ByID(kind.Name()), update, opts)
	if errors.Is(err, mongo.ErrNoDocuments) {
		return sequence.Block{}, err
	}
	if err != nil {
		return sequence.Block{}, wrapCounterErr(kind, err)
	}
	last, lastErr := counterField(kind, doc, "n")
	above, aboveErr := counterField(kind, doc, "block_above")
	floor, floorErr := counterField(kind, doc, "floor")
	return sequence.Block{First: above + 1, Last: last, Floor: floor}, cmp.Or(lastErr, aboveErr, floorErr)
}

// AfterRestore prepares a database that was restored from a backup, by raising its sequence counters above every number
// issued. Without it, new events and spawns get the entry IDs of those committed since the backup, and receivers that
// deduplicate drop them.
//
// Stop all processes before the restore, and call AfterRestore before any of them starts again. Call it on your own
// Store, and on the Engine.Store of each workflow queue. Package outbox needs no such call. Calling it again, or on a
// database that was not restored, only leaves a gap in the numbers. It pauses no workflow run.
//
// Returns ErrInvalid if ctx has an open transaction. After any other error, call it again.
//
// See docs/backups.md#restoring-a-backup for the whole procedure.
func (s *Store) AfterRestore(ctx context.Context) error {
	ctx, err := rejectTransaction(ctx)
	if err != nil {
		return err
	}
	for _, kind := range document.SequencedKinds {
		if err := s.restartCounter(ctx, kind); err != nil {
			return wrapDriverError("raise the "+kind.Name()+" counter", "", err)
		}
	}
	return nil
}

// restartCounter raises, creates or repairs a counter. That invalidates the executions' ranges, but a Store that has already committed can
// go on using a restored range. So no process may start before AfterRestore has returned.
func (s *Store) restartCounter(ctx context.Context, kind document.Kind) error {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	update := document.RestartCounterUpdate(safeCounterRestartValue(0))
	_, err := s.counters.FindOneAndUpdate(ctx, document.ByID(kind.Name()), update, options.FindOneAndUpdate().SetUpsert(true))
	if errors.Is(err, mongo.ErrNoDocuments) { // the upsert created the counter
		return nil
	}
	return err
}
