package document

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// runningSince is the start of an attempt that has run for long. It is stored inside the lease, which
// every release replaces as a whole when it ends it or takes it over, so it cannot outlive its holder.
const runningSince = "lease.running_since"

// MarkLongRunning is the update by which the holder of a lease acks the entries it has handled and
// records the start of the running attempt. With compact it also removes redundant fields, to make
// space in a document near the size limit.
func MarkLongRunning(handled []Key, since float64, compact bool) bson.A {
	var stages bson.A
	if len(handled) > 0 {
		stages = Ack(handled, true)
	}
	// A handler that consumed the last entry has removed due_at, by which Stats finds the lease.
	set := bson.D{e(runningSince, since), e("due_at", orElse("$due_at", "$lease.until"))}
	if compact {
		set = slices.Concat(set, withoutRedundant)
	}
	return append(stages, op("$set", set), findStuck)
}

// RunningSince reads the start of a long-running attempt. ok is false if there is none, or if the
// lease has ended by now: its holder has probably crashed.
func RunningSince(doc bson.Raw, now float64) (since float64, ok bool) {
	if !LeaseOf(doc).Holds(now) {
		return 0, false
	}
	return ReadSeconds(rawbson.Within(doc, "lease", "running_since"))
}
