package document

import (
	"math"
	"slices"
	"strconv"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// An execution is stuck if delivery of its first pending entry has failed or crashed. lease.stuck holds the
// time at which the execution became stuck. Indexing a lease field would slow down every claim, so the time
// is copied to the indexed field stuck_at.
//
// Commits and acks without a lease do not update stuck_at, and older documents may lack it. The field can therefore be stale until a relay
// or Adopt recomputes it.

// stuckSinceExpr returns an expression for when a previously attempted entry became stuck: the time of its first handler error, or
// of its first expired lease.
func stuckSinceExpr(now float64) bson.D {
	return op("$min", bson.A{"$lease.stuck", "$lease.since", "$lease.until", now})
}

// recomputeStuckAtStage sets stuck_at to when deliveries began to fail or a still-running slow handler began,
// whichever is earlier. A slow handler counts even if it has acked its entry, because it occupies a worker.
// Without a slow handler, stuck_at is removed if nothing is pending.
var recomputeStuckAtStage = op("$set", op("stuck_at", cond(op("$isNumber", "$"+handlerRunningSinceField),
	op("$min", bson.A{firstEntryStuckSinceExpr, "$" + handlerRunningSinceField}),
	cond(isUnset("$due_at"), removeField, firstEntryStuckSinceExpr))))

// firstEntryStuckSinceExpr is the time at which the first pending entry began to fail. A failed event that
// waits for its retry still counts as the first entry while a timer is delivered ahead of it.
var firstEntryStuckSinceExpr = ifNull(failedEventRetryStatePath+".stuck", "$lease.stuck")

// StuckQuery returns a query for executions that may be stuck, ordered by stuck_at and ID. It fetches only
// the first event and spawn of each. For the next page, pass the last result's stuck_at and ID as the first two arguments. For the
// first page, pass an empty ID.
func StuckQuery(since float64, after string, limit int) Query {
	later := func(than float64) bson.D {
		return bson.D{e("stuck_at", bson.D{e("$gt", than), e("$lt", float64(maxUnixSeconds))}), e("_id", bson.D{stringTypeCondition})}
	}
	filter := later(minUnixSeconds)
	if after != "" {
		filter = op("$or", bson.A{bson.D{e("stuck_at", since), e("_id", bson.D{e("$gt", after), stringTypeCondition})}, later(since)})
	}
	return Query{Filter: filter, Fields: stuckQueryProjection, Sort: ascendingSort("stuck_at", "_id"), Limit: limit}
}

var stuckQueryProjection = rawbson.MustMarshal(bson.D{
	e("stuck_at", 1), e("paused_at", 1), e("lease", 1), e("timers", 1), e("outbox", op("$slice", 1)), e("spawns", op("$slice", 1)),
})

// IsHeld reports whether the lease has a holder and has not expired at now.
func (l Lease) IsHeld(now float64) bool { return l.Token != "" && l.HasUntil && l.Until > now }

// IsStuckOn reports whether an attempt to deliver the given entry has failed or crashed. Pass the first pending entry.
func (l Lease) IsStuckOn(first Key, now float64) bool {
	ended := l.Attempts
	if l.IsHeld(now) {
		ended--
	}
	return (ended > 0 || l.HasFailed) && l.attemptsBelongToEntry(first)
}

// attemptsBelongToEntry reports whether the lease's attempt count belongs to entry k. It must agree with the
// server-side attemptsBelongToEntryExpr.
func (l Lease) attemptsBelongToEntry(k Key) bool {
	if l.Head == "" {
		return true
	}
	kind, name, _ := strings.Cut(l.Head, ":")
	if k.Kind != Timers {
		return kind == k.Kind.Name() && name == strconv.FormatInt(k.Seq, 10)
	}
	at, key, keyed := strings.Cut(name, ":") // older leases lack the timer's name
	headAt, err := strconv.ParseFloat(at, 64)
	const relativeError = 1e-5 // $toString keeps six significant digits
	return err == nil && kind == k.Kind.Name() && math.Abs(headAt-k.At) <= relativeError*math.Abs(k.At) && (!keyed || slices.Contains(k.Names, key))
}

// handlerRunningSinceField holds the start time of a handler call that has been running for a long time. No code
// needs to clear the field, because the whole lease is replaced when it is finished or claimed again.
const handlerRunningSinceField = "lease.running_since"

// MarkLongRunning returns the update that records a slow handler call's start time for monitoring, and acks
// the handled entries. If compact is true, it also frees space by removing fields that hold their default.
func MarkLongRunning(handled []Key, since float64, compact bool) bson.A {
	var stages bson.A
	if len(handled) > 0 {
		stages = AckUpdate(handled, true)
	}
	// Stats finds running handlers through the due_at index. Set due_at again, because it may have been
	// removed when the handler acked the last entry.
	set := bson.D{e(handlerRunningSinceField, since), e("due_at", ifNull("$due_at", "$lease.until"))}
	if compact {
		set = slices.Concat(set, removeDefaultValuedFields)
	}
	return append(stages, op("$set", set), recomputeStuckAtStage)
}

// RunningSince returns the start time of a long-running attempt. ok is false if there is none, or if the
// lease has expired, in which case its holder has probably crashed.
func RunningSince(doc bson.Raw, now float64) (since float64, ok bool) {
	if !LeaseOf(doc).IsHeld(now) {
		return 0, false
	}
	return ReadSeconds(rawbson.LookupNested(doc, "lease", "running_since"))
}
