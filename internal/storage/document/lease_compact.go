package document

import "go.mongodb.org/mongo-driver/v2/bson"

// A document near the server's size limit has no space for a full lease. The updates in this file store a
// smaller lease until acks have freed some space.

// LeaseSize selects how many lease fields a claim stores.
type LeaseSize int

// The forms of a stored lease, from largest to smallest. If a form does not fit in the document, the claim tries the next.
const (
	FullLease    LeaseSize = iota
	CompactLease           // omits details such as the error text; also removes default-valued document fields
	MinimalLease           // token and expiry only; also removes updated_at
)

// dropOptionalLeaseFieldsStage returns a stage that removes optional fields, so that a nearly full document fits a lease.
func dropOptionalLeaseFieldsStage(size LeaseSize) bson.D {
	lease := bson.D{e("token", "$lease.token"), e("until", "$lease.until")}
	set := append(bson.D{e("stuck_at", removeField)}, removeDefaultValuedFields...)
	if size == CompactLease {
		lease = append(lease, e("attempts", "$lease.attempts"), e("since", "$lease.since"), e("deaths", "$lease.deaths"))
		lease = append(lease, e("postponed", "$lease.postponed"))
	} else {
		set = append(set, e("updated_at", removeField))
	}
	return op("$set", append(set, e("lease", cond(isSubdocumentExpr("$lease"), lease, removeField))))
}

// removeDefaultValuedFields saves space in a pipeline update: it sets each field that has its default value
// to $$REMOVE. Every mongostore version, and the Python library harel, reads an absent field as its default.
var removeDefaultValuedFields = func() (set bson.D) {
	for _, field := range []bson.E{
		e("outcome", ""), e("active_path", ""), e("parent_id", nil), e("timers", literal(bson.D{})),
		e("outbox", bson.A{}), e("spawns", bson.A{}), e("trace", bson.A{}), e("processed", bson.A{}),
		e("trace_next", ifNull(op("$add", bson.A{lastTraceIndexExpr, 1}), 0)),
	} {
		set = append(set, e(field.Key, cond(compare("$"+field.Key, "$eq", field.Value), removeField, "$"+field.Key)))
	}
	return set
}()

// fallbackBackoffSeconds is the minimum retry delay for a lease that stores no attempt count. Without a
// count, the delay cannot increase from one failure to the next.
const fallbackBackoffSeconds = 5

// CompactRetryLease is like RetryLease, but for a document near the 16 MiB limit. It omits details such as
// the error text, so the lease never grows. Pass acked as true if any entry was acked under this lease. The
// attempt count then restarts, because it may belong to an entry that is now gone.
func CompactRetryLease(now, until float64, acked bool) bson.D {
	attempts := any("$lease.attempts")
	since := any(op("$min", bson.A{timeOrNullExpr("$lease.since"), now}))
	if acked {
		attempts = 1
		since = now
	}
	return cond(or(acked, isValidCountExpr("$lease.attempts")),
		bson.D{e("until", until), e("attempts", attempts), e("since", since)},
		op("until", max(until, now+fallbackBackoffSeconds)))
}
