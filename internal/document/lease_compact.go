package document

import "go.mongodb.org/mongo-driver/v2/bson"

// A document near the server's size limit has no space for a full lease. The updates in this file store a
// smaller lease until acks have freed some space.

// LeaseSize selects how many lease fields a claim stores.
type LeaseSize int

// The lease sizes, in the order in which a claim tries them.
const (
	FullLease    LeaseSize = iota
	CompactLease           // counters but no diagnostics; also removes redundant document fields
	MinimalLease           // token and expiry only; also removes updated_at
)

// shrinkLease returns a claim's final stage, which reduces the lease to size and removes redundant fields.
func shrinkLease(size LeaseSize) bson.D {
	lease := bson.D{e("token", "$lease.token"), e("until", "$lease.until")}
	set := append(bson.D{e("stuck_at", remove)}, withoutRedundant...)
	if size == CompactLease {
		lease = append(lease, e("attempts", "$lease.attempts"), e("since", "$lease.since"), e("deaths", "$lease.deaths"))
	} else {
		set = append(set, e("updated_at", remove))
	}
	return op("$set", append(set, e("lease", cond(isDocument("$lease"), lease, remove))))
}

// withoutRedundant holds $set fields that remove default values. All releases, and harel, read an absent
// field as its default.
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

// uncountedBackoffSeconds is the minimum backoff if the lease has no attempt count to make the backoff grow.
const uncountedBackoffSeconds = 5

// CompactRetryLease is like RetryLease but omits the diagnostics, so it is never larger than the lease it
// replaces. If acked is true, the attempt count restarts, because it may belong to an acked entry.
func CompactRetryLease(now, until float64, acked bool) bson.D {
	attempts, since := any("$lease.attempts"), any(op("$min", bson.A{timeOrNull("$lease.since"), now}))
	if acked {
		attempts, since = 1, now
	}
	return cond(or(acked, isCounter("$lease.attempts")),
		bson.D{e("until", until), e("attempts", attempts), e("since", since)},
		op("until", max(until, now+uncountedBackoffSeconds)))
}
