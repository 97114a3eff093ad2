package mutation

import "slices"

// Edits are the bugs that tests can inject.
var Edits = slices.Concat(flowEdits, outboxEdits, rootEdits)

// Rules returns the name of each bug once, in alphabetical order. A bug can have several edits.
func Rules() []string {
	var rules []string
	for _, edit := range Edits {
		rules = append(rules, edit.Rule)
	}
	slices.Sort(rules)
	return slices.Compact(rules)
}

var outboxEdits = []Edit{
	{
		Rule: "outbox: waiting delivery is not marked for repair", File: "outbox/append.go",
		Old: "wait && !txn.hasBlockedDeliveryByHandlerKey[keyQueue], now)",
		New: "false, now)",
	},
	{
		Rule: "outbox: waiting delivery is not marked for repair", File: "outbox/order.go",
		Old: `"suspect_since", now)),`,
		New: `"unmarked", now)),`,
	},
	{
		Rule: "outbox: claim does not recheck the key", File: "outbox/claim.go",
		Old: "if h.blockedBy == notBlocked {",
		New: "if true {",
	},
	{
		Rule: "outbox: completion does not promote the next delivery", File: "outbox/finish.go",
		Old: "s.waitingToPendingUpdates(next), s.buildFinishUpdates(remaining))",
		New: "s.buildFinishUpdates(remaining))",
	},
	{
		Rule: "outbox: completion does not promote the next delivery", File: "outbox/finish.go",
		Old: `f.delivery.keyQueueName != "" && f.delivery.successorID == ""`,
		New: `f.delivery.keyQueueName != ""`,
	},
}

var rootEdits = []Edit{
	{
		Rule: "a claim by name does not wait for a majority", File: "internal/base/mongox/durable_writes.go",
		Old: "}{concern.W, concern.Journal}",
		New: "}{1, concern.Journal}",
	},
	{
		Rule: "a commit that takes the lease counts as a started attempt", File: "internal/storage/document/commit_lease.go",
		Old: `dst = bsoncore.AppendBooleanElement(dst, "queued", true)`,
		New: "",
	},
	{
		Rule: "a commit takes the lease ahead of older events", File: "internal/storage/document/filter.go",
		Old: "dst = r.appendIdleConditions(dst, c.Now)",
		New: "",
	},
	{
		Rule: "flow: the last commit ends the lease of a paused run", File: "internal/storage/document/commit_lease.go",
		Old: `e("dead.in_flight", op("$ne", c.Acks.Token)), notPausedFilter})`,
		New: `e("dead.in_flight", op("$ne", c.Acks.Token))})`,
	},
	{
		Rule: "commit does not compare the version", File: "internal/storage/document/filter.go",
		Old: `dst = rawbson.AppendInt(dst, "version", c.OldVersion)`,
		New: "",
	},
	{
		Rule: "in-flight commit is reported as failed", File: "commit_outcome.go",
		Old: "matched, err := s.sendCommit(ctx, a)",
		New: `return false, errors.New("the version has not moved"), nil; matched, err := s.sendCommit(ctx, a)`,
	},
	{
		Rule: "commit does not compare the commit ID", File: "internal/storage/document/filter.go",
		Old: "if c.Base.Version != 0 {",
		New: "if false {",
	},
	{
		Rule: "ack does not check the lease token", File: "internal/storage/document/filter.go",
		Old: `if c.Acks.Token != "" {`,
		New: "if false {",
	},
	{
		Rule: "ack does not check the lease token", File: "internal/storage/document/lease.go",
		Old: `return append(ByID(id), e("lease.token", token))`,
		New: "return ByID(id)",
	},
	{
		Rule: "ack does not check the lease token", File: "internal/storage/document/lease.go",
		Old: `return append(AnyID(ids), e("lease.token", op("$in", tokens)))`,
		New: "return AnyID(ids)",
	},
	{
		Rule: "claim does not check which leases it won", File: "internal/storage/document/lease.go",
		Old: `Filter: append(AnyID(ids), e("lease.token", token))`,
		New: "Filter: AnyID(ids)",
	},
	{
		Rule: "claim returns entries from a stale read", File: "internal/storage/document/claim.go",
		Old: `filter = append(filter, r.unchangedFilter(read)...)`,
		New: "",
	},
	{
		Rule: "concurrent commits share sequence numbers", File: "internal/storage/sequence/allocator.go",
		Old: "ticket.batch.firstAllocated[counter] + ticket.offsetInBatch[counter]",
		New: "ticket.batch.firstAllocated[counter]",
	},
	{
		Rule: "reserved sequence numbers ignore other writers", File: "internal/storage/sequence/reserve.go",
		Old: "counters[counter] != r.sparesByCounter[counter].lastWrittenCounter",
		New: "counters[counter].Last < 0",
	},
	{
		Rule: "group commit hides conflicts", File: "internal/base/batch/updates.go",
		Old: "results[e.Index] = Result[bool]{",
		New: "results[e.Index] = Result[bool]{Value: true, ",
	},
	{
		Rule: "a batched insert hides a duplicate ID", File: "internal/base/batch/inserts.go",
		Old: "results[e.Index] = Result[bool]{",
		New: "results[e.Index] = Result[bool]{Value: true, ",
	},
	{
		Rule: "a read joins a command in flight", File: "reads.go",
		Old: "func (s *Store) readForLoad(",
		New: "func (s *Store) readWithoutJoining(",
	},
	{
		Rule: "a read joins a command in flight", File: "reads.go",
		Old: "\t\"time\"\n",
		New: "\t\"sync\"\n\t\"time\"\n",
	},
	{
		Rule: "a read joins a command in flight", File: "reads.go",
		Old: "type loadSender struct{ store *Store }",
		New: "type loadSender struct{ store *Store }\n" + joiningReadForLoad,
	},
	{
		Rule: "writes use w:1 without the journal", File: "store.go",
		Old: "return options.Database().\n\t\tSetWriteConcern(cfg.WriteConcern).",
		New: "one := *cfg.WriteConcern\n\tone.W, one.Journal = 1, new(bool)\n\treturn options.Database().\n\t\tSetWriteConcern(&one).",
	},
}

// joiningReadForLoad lets equal loads on a Store share one result, as the singleflight package would. That result
// may have been read before a commit that was acknowledged before the later call.
const joiningReadForLoad = `
type sharedLoad struct {
	done chan struct{}
	doc  bson.Raw
	err  error
}

var loadsInFlight sync.Map

func (s *Store) readForLoad(ctx context.Context, request loadRequest) (bson.Raw, error) {
	key, own := [2]any{s, request}, &sharedLoad{done: make(chan struct{})}
	if found, inFlight := loadsInFlight.LoadOrStore(key, own); inFlight {
		other := found.(*sharedLoad)
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-other.done:
		}
		if other.err != nil {
			return s.readWithoutJoining(ctx, request)
		}
		return slices.Clone(other.doc), nil
	}
	own.doc, own.err = s.readWithoutJoining(ctx, request)
	loadsInFlight.Delete(key)
	close(own.done)
	return slices.Clone(own.doc), own.err
}
`
