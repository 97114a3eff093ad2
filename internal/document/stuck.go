package document

import (
	"math"
	"slices"
	"strconv"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// An execution is stuck while the first entry that it owes was tried in vain. Its lease tells since when.
// stuck_at is a copy of that for an index, because one on a field of the lease would make every claim
// dearer. Commits, sweeps and relays of earlier releases leave it as it was: it may stand where nothing
// is stuck, until a relay or Adopt meets it.

// stuckSince is for a claim that takes over what was tried before: since the first error, or since the
// first lease ran out whose holder told nothing.
func stuckSince(now float64) bson.D {
	return op("$min", bson.A{"$lease.stuck", "$lease.since", "$lease.until", now})
}

// findStuck recomputes stuck_at from lease and due_at. A long-running attempt keeps it even if nothing is
// pending, because its handler still occupies a worker after its entry was consumed or buried.
var findStuck = op("$set", op("stuck_at", cond(op("$isNumber", "$"+runningSince),
	op("$min", bson.A{firstStuck, "$" + runningSince}),
	cond(isNothing("$due_at"), remove, firstStuck))))

// firstStuck is since when the first entry is stuck, also while a timer passes it.
var firstStuck = orElse(passedState+".stuck", "$lease.stuck")

// LongestStuck finds the executions that may be stuck, the longest first, over the index on stuck_at. They begin
// behind the one that has been so since a time and has the id after; without one, at the first. It ships
// no more than their first entries.
func LongestStuck(since float64, after string, limit int) Query {
	later := func(than float64) bson.D {
		return bson.D{e("stuck_at", bson.D{e("$gt", than), e("$lt", float64(lastSecond))}), e("_id", bson.D{isText})}
	}
	filter := later(firstSecond)
	if after != "" {
		filter = op("$or", bson.A{bson.D{e("stuck_at", since), e("_id", bson.D{e("$gt", after), isText})}, later(since)})
	}
	return Query{Filter: filter, Fields: stuckFields, Sort: ascending("stuck_at", "_id"), Limit: limit}
}

var stuckFields = rawbson.Must(bson.D{
	e("stuck_at", 1), e("lease", 1), e("timers", 1), e("outbox", op("$slice", 1)), e("spawns", op("$slice", 1)),
})

// Holds reports whether somebody has the lease at a time.
func (l Lease) Holds(now float64) bool { return l.Token != "" && l.Ends && l.Until > now }

// IsStuckOn reports whether an entry, the first that is owed, was tried in vain: beside the attempt that is under way.
func (l Lease) IsStuckOn(first Key, now float64) bool {
	ended := l.Attempts
	if l.Holds(now) {
		ended--
	}
	return ended > 0 && l.counts(first)
}

// counts is whether the attempts are those of an entry, as isTried tells on the server.
func (l Lease) counts(k Key) bool {
	if l.Head == "" {
		return true
	}
	kind, name, _ := strings.Cut(l.Head, ":")
	if k.Kind != Timers {
		return kind == k.Kind.Name() && name == strconv.FormatInt(k.Seq, 10)
	}
	at, key, keyed := strings.Cut(name, ":") // earlier releases name no key
	named, err := strconv.ParseFloat(at, 64)
	const digits = 1e-5 // the server writes six of a time
	return err == nil && kind == k.Kind.Name() && math.Abs(named-k.At) <= digits*math.Abs(k.At) && (!keyed || slices.Contains(k.Names, key))
}
