package document

import "go.mongodb.org/mongo-driver/v2/bson"

// A document near the server's size limit has no space for an ordinary lease. The updates here
// store less in it, until the first acks have made space.

// LeaseSize is how much a claim stores.
type LeaseSize int

// The sizes, in the order in which a claim tries them.
const (
	FullLease    LeaseSize = iota
	CompactLease           // the counters without the diagnostics; redundant fields are removed
	MinimalLease           // the token and the end alone; updated_at is removed too
)

// shrink is the stage that follows a claim's, and makes its lease and its document smaller.
func shrink(size LeaseSize) bson.D {
	lease := bson.D{e("token", "$lease.token"), e("until", "$lease.until")}
	set := append(bson.D{e("stuck_at", remove)}, withoutRedundant...)
	if size == CompactLease {
		lease = append(lease, e("attempts", "$lease.attempts"), e("since", "$lease.since"), e("deaths", "$lease.deaths"))
	} else {
		set = append(set, e("updated_at", remove))
	}
	return op("$set", append(set, e("lease", cond(isDocument("$lease"), lease, remove))))
}

// withoutRedundant removes the fields that every release, and harel, reads the same when they are absent.
var withoutRedundant = func() (set bson.D) {
	for _, field := range []bson.E{
		e("outcome", ""), e("active_path", ""), e("parent_id", nil), e("timers", literal(bson.D{})),
		e("outbox", bson.A{}), e("spawns", bson.A{}), e("trace", bson.A{}), e("processed", bson.A{}),
		e("trace_next", orElse(op("$add", bson.A{lastTraceIndex, 1}), 0)),
	} {
		set = append(set, e(field.Key, cond(compare("$"+field.Key, "$eq", field.Value), remove, "$"+field.Key)))
	}
	return set
}()

// uncountedBackoff is the least backoff, in seconds, where no count of attempts lets it grow.
const uncountedBackoff = 5

// RetriedCompact is Retried without the diagnostics. It is never larger than the lease that it replaces.
// If entries were acked, the count may be theirs, and starts again.
func RetriedCompact(now, until float64, acked bool) bson.D {
	attempts, since := any("$lease.attempts"), any(op("$min", bson.A{timeOrNull("$lease.since"), now}))
	if acked {
		attempts, since = 1, now
	}
	return cond(or(acked, isNumber("$lease.attempts")),
		bson.D{e("until", until), e("attempts", attempts), e("since", since)},
		op("until", max(until, now+uncountedBackoff)))
}
