package document

import "go.mongodb.org/mongo-driver/v2/bson"

// A claim counts an attempt, and the next claim counts a crash if that lease has expired. A relay sets
// lease.queued where it may not start a lease at once. Such an attempt is counted in lease.excused too, and
// no crash is counted. After a crash the relay removes lease.queued before it calls a handler, so a poison
// message is excused once at most.

var (
	expired   = isA("$lease.token", "string") // a holder that ends its lease removes the token
	wasQueued = compare("$lease.queued", "$eq", true)

	// followsCrash is whether a claim stores lease.deaths.
	followsCrash = or(expired, and("$$tried", not(isNothing("$lease.deaths"))))

	// deaths counts the holders in a row that crashed, or lost the lease, after they had started. A stored
	// error removes the count.
	deaths = cond(followsCrash, cond("$$tried", plusOneIf("$lease.deaths", and(expired, not(wasQueued))), 0), remove)

	excused = cond(and(expired, wasQueued), plusOneIf("$lease.excused", true), "$lease.excused")
)

func plusOneIf(count string, when any) bson.D {
	return op("$add", bson.A{cond(isNumber(count), count, 0), cond(when, 1, 0)})
}

// Started is the update after which a crash counts against the first entry of a lease.
var Started = op("$unset", op("lease.queued", ""))
