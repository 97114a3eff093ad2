package document

import "go.mongodb.org/mongo-driver/v2/bson"

// Each claim counts an attempt. If the previous lease expired, the claim also counts a crash. A relay sets
// lease.queued on a lease that may have to wait for a worker. If such a lease expires, the attempt is counted
// in lease.excused instead of as a crash. After a crash, the relay removes lease.queued before it calls a
// handler, so a poison message is excused at most once.

var (
	leaseExpired   = hasType("$lease.token", "string") // at claim time: a holder that finishes its lease removes the token
	leaseWasQueued = compare("$lease.queued", "$eq", true)

	// followsCrash tests whether a lease has expired since the last handler error. The claim then stores
	// lease.deaths.
	followsCrash = or(leaseExpired, and("$$tried", not(isUnset("$lease.deaths"))))

	// crashCount is the new lease.deaths: the number of consecutive holders that crashed or lost the lease
	// after starting a handler. Storing a handler error resets the count.
	crashCount = cond(followsCrash, cond("$$tried", plusOneIf("$lease.deaths", and(leaseExpired, not(leaseWasQueued))), 0), remove)

	excusedCount = cond(and(leaseExpired, leaseWasQueued), plusOneIf("$lease.excused", true), "$lease.excused")
)

func plusOneIf(count string, when any) bson.D {
	return op("$add", bson.A{cond(isCounter(count), count, 0), cond(when, 1, 0)})
}

// MarkStartedUpdate removes lease.queued, so that a crash counts against the first entry of the lease.
var Started = op("$unset", op("lease.queued", ""))
