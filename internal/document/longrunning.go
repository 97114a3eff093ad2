package document

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// runningSinceField holds the start time of a long-running attempt. It is inside the lease, which all
// releases of this library replace entirely when they finish it or take it over, so it cannot outlive its
// holder.
const runningSinceField = "lease.running_since"

// MarkLongRunning returns the update that acks the handled entries and records the start time of the running
// attempt. If compact is true, it also removes redundant fields to free space in a nearly full document.
func MarkLongRunning(handled []Key, since float64, compact bool) bson.A {
	var stages bson.A
	if len(handled) > 0 {
		stages = Ack(handled, true)
	}
	// Stats finds leases through due_at, which is removed when a handler acks the last entry.
	set := bson.D{e(runningSinceField, since), e("due_at", orElse("$due_at", "$lease.until"))}
	if compact {
		set = slices.Concat(set, withoutRedundant)
	}
	return append(stages, op("$set", set), recomputeStuckAt)
}

// RunningSince returns the start time of a long-running attempt. ok is false if there is none, or if the
// lease has expired, in which case its holder has probably crashed.
func RunningSince(doc bson.Raw, now float64) (since float64, ok bool) {
	if !LeaseOf(doc).Holds(now) {
		return 0, false
	}
	return ReadSeconds(rawbson.Within(doc, "lease", "running_since"))
}
