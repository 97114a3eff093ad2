package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
)

// longLeaseSeconds is the duration above which a lease or backoff must also advance due_at.
const longLeaseSeconds = 60

// IsLongLease reports whether a lease from now to until must advance due_at. Otherwise every claim would have
// to skip the document for too long.
func IsLongLease(now, until float64) bool { return until > now+longLeaseSeconds }

// notHeldBetween returns a condition that excludes documents whose lease or backoff ends between after and
// before. An invalid lease.until excludes nothing. The condition costs half as much as heldUntil, but must
// rule out arrays, which query operators match by element.
func notHeldBetween(after, before float64) bson.E {
	return e("$nor", bson.A{bson.D{
		e("lease", op("$not", op("$type", "array"))),
		e("lease.until", bson.D{
			e("$type", bson.A{"double", "int", "long"}), e("$not", op("$type", "array")), e("$gt", after), e("$lt", before),
		}),
	}})
}

// ClaimParams holds the parameters of one claim.
type ClaimParams struct {
	Until       float64  // expiry time of the new leases
	Definitions []string // definition IDs to claim; empty means all
	Relay       bool     // the claimer is a relay, which maintains lease.queued and lease.carry
	Queued      bool     // the leases may have to wait for a worker
	TimersPass  bool     // due timers may overtake an event that is backing off
}

// ClaimableFilter matches executions that are due, and neither leased nor backing off.
func (t ClaimParams) ClaimableFilter(now float64) bson.D {
	return withDefinitions(t.Definitions, e("due_at", op("$lte", now)), notHeldBetween(now, maxUnixSeconds))
}

func withDefinitions(definitions []string, conditions ...bson.E) bson.D {
	if len(definitions) > 0 {
		return append(conditions, e("definition_id", op("$in", definitions)))
	}
	return conditions
}

// DueRange selects the part of the queue of due executions that a claim reads.
type DueRange struct {
	From          float64  // lowest due_at to read; 0 starts at the head of the queue
	Skip          int      // number of executions to skip
	Backwards     bool     // read from the tail of the queue
	FirstAttempts bool     // exclude retries
	Except        []string // execution IDs to exclude
	Shallow       bool     // return at most ShallowEntries entries of each kind
	Limit         int
}

// DefinitionDueIndex is the key pattern of the index for claims that are limited to certain definitions.
var DefinitionDueIndex = ascending("definition_id", "due_at")

// dueIndexHint returns the index hint for a query for due work. Without a hint the planner may prefer the
// due_at index, which also holds the backlogs of other definitions.
func dueIndexHint(definitions []string) any {
	if len(definitions) > 0 {
		return DefinitionDueIndex
	}
	return nil
}

// DueQuery returns a query for claim candidates and their pending entries, in due_at order. It excludes
// leased executions, because a fast claim leaves due_at unchanged. Executions with a long lease or backoff
// are included, so that the caller can advance their due_at.
func DueQuery(now float64, definitions []string, dueRange DueRange) Query {
	bounds, order := bson.D{e("$lte", now)}, 1
	if dueRange.From > 0 {
		bounds = append(bounds, e("$gte", dueRange.From))
	}
	if dueRange.Backwards {
		order = -1
	}
	filter := withDefinitions(definitions, e("due_at", bounds), notHeldBetween(now, now+longLeaseSeconds))
	if len(dueRange.Except) > 0 {
		filter = append(filter, e("_id", op("$nin", dueRange.Except)))
	}
	if dueRange.FirstAttempts {
		filter = append(filter, e("$or", bson.A{op("lease.attempts", op("$not", op("$gt", 0))), timerMayPass(now)}))
	}
	fields := candidateFields
	if dueRange.Shallow {
		fields = shallowFields
	}
	return Query{Filter: filter, Fields: fields, Sort: op("due_at", order), Hint: dueIndexHint(definitions), Skip: dueRange.Skip, Limit: dueRange.Limit}
}

// FastClaim returns the filter and update that lease executions whose pending entries have all been read. The
// filter matches only if those entries are unchanged. The update needs no pipeline and changes no index, so
// it costs half as much as ClaimUpdate.
func (r *Rules) FastClaim(read *EntrySet, now float64, t ClaimParams, token string) (filter, update bson.D) {
	filter = append(AnyID(read.IDs()), withDefinitions(t.Definitions, e("lease", nil), e("due_at", op("$lte", now)))...)
	lease := bson.D{e("token", token), e("until", t.Until), e("attempts", 1)}
	if t.Queued {
		lease = append(lease, e("queued", true))
	}
	return append(filter, r.comparePending("$eq", read)...), op("$set", op("lease", lease))
}

// ClaimUpdate returns the general claim pipeline. It stores a lease if an entry is due, and otherwise
// corrects due_at. It checks field types, because one damaged document would fail the whole batch.
func (r *Rules) ClaimUpdate(now float64, t ClaimParams, token string, size LeaseSize) bson.A {
	if t.TimersPass {
		return r.WithSplitLeases().splitClaimUpdate(now, t, token, size)
	}
	return append(bson.A{op("$set", op("due_at", let("next", r.nextDelivery(now), dueAtKeepingPosition(now))))}, r.grantLease(now, t, r.newLease(now, t, token), size)...)
}

// newLease returns an expression for the lease that a claim stores. The caller must bind $$head and $$tried.
func (r *Rules) newLease(now float64, t ClaimParams, token string) bson.D {
	round, head := and(isDocument("$lease.round"), not(leaseExpired)), any("$$head")
	if t.Relay { // a round may exclude the first entry, so a crash must not count against that entry
		head = cond(round, ackedHead, head)
	}
	lease := bson.D{
		e("token", literal(token)), e("until", t.Until),
		e("attempts", cond("$$tried", op("$add", bson.A{"$lease.attempts", 1}), 1)), e("head", head),
		e("since", cond("$$tried", "$lease.since", remove)), e("deaths", crashCount), e("excused", cond("$$tried", excusedCount, remove)),
		e("stuck", cond("$$tried", stuckSince(now), remove)), e("cause", cond("$$tried", "$lease.cause", remove)),
	}
	if !t.Relay {
		return lease
	}
	limit := carryLimit(now)
	if r.splitLeases { // a timer's handler is shown the events that the timer overtakes
		limit = cond(isDocument(passedStatePath), remove, limit)
	}
	return append(lease,
		e("queued", cond(or(t.Queued, followsCrash), true, remove)), e("carry", limit), e("round", cond(round, "$lease.round", remove)),
		e("due", cond(and(t.Queued, not(followsCrash)), "$due_at", remove)), // restored on release, except after a crash: suspects must not block the queue
	)
}

// grantLease returns the stages that store lease if the document is due. due_at must already be recomputed.
func (r *Rules) grantLease(now float64, t ClaimParams, lease bson.D, size LeaseSize) bson.A {
	tried := and(attemptsBelongTo("$$head"), isCounter("$lease.attempts"))
	pending, due := compare(orElse("$due_at", nil), "$ne", nil), compare("$due_at", "$lte", now)
	last := recomputeStuckAt
	if size != FullLease {
		last = shrinkLease(size)
	}
	return bson.A{
		op("$set", bson.D{ // cond makes $set replace the stored lease; a plain document would be merged into it
			e("lease", cond(and(pending, due), let("head", r.headName(), let("tried", tried, lease)), orElse("$lease", remove))),
			e("due_at", cond(pending, cond(due, t.Until, "$due_at"), remove)),
		}),
		last,
	}
}

// headName returns an expression that names the first entry in delivery order, whose attempts the lease
// counts. Events and spawns are named by sequence number, timers by time and stored name.
func (r *Rules) headName() any {
	head := firstTimerName
	for _, kind := range SequencedKinds { // spawns are delivered before events, so their cond must be outermost
		if path := "$" + kind.Field(); r.Relayed.Has(kind) {
			conditions := bson.A{op("$isArray", path), compare(path, "$ne", bson.A{})}
			if r.splitLeases {
				conditions = append(conditions, not(isDocument(passedStatePath)))
			}
			head = cond(and(conditions...), entryName(kind, op("$arrayElemAt", bson.A{path + ".seq", 0})), head)
		}
	}
	return head
}

// firstTimerName is an expression for the lease.head value of the earliest timer.
var firstTimerName = let("timer", firstTimer, timerName("$$timer.v", orElse("$$timer.k", "")))

func entryName(kind Kind, number any) bson.D {
	return op("$concat", bson.A{kind.Name() + ":", cond(op("$isNumber", number), op("$toString", number), "")}) // $toString can fail on a date, which would fail the batch
}

// headNames returns expressions for the lease.head values that can refer to entry k.
func (k Key) headNames() (all bson.A) {
	if k.Kind != Timers {
		return bson.A{entryName(k.Kind, k.Seq)}
	}
	for _, name := range k.Names {
		all = append(all, timerName(k.At, literal(name)))
	}
	return all
}

func timerName(at, key any) bson.D { return op("$concat", bson.A{entryName(Timers, at), ":", key}) }

// ackedHead is a lease.head value that matches no entry. It means that the counted attempts belong to an
// entry that has been removed.
const ackedHead = "acked"

// attemptsBelongTo returns an expression that tests whether the lease's attempts were counted for the entry
// named head. FastClaim stores no lease.head, which matches any entry.
func attemptsBelongTo(head any) bson.D {
	return or(isUnset("$lease.head"), compare("$lease.head", "$eq", head))
}

// RecomputeDueAt returns the update that corrects due_at, timer_at and stuck_at.
func (r *Rules) RecomputeDueAt(now float64) bson.A {
	return bson.A{r.WithSplitLeases().dropStaleState(now, isUnset("$lease.token")), r.WithSplitLeases().recomputeDueTimes(now), recomputeStuckAt}
}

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
var MarkStartedUpdate = op("$unset", op("lease.queued", ""))
