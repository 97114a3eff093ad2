package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
)

// A lease or backoff longer than longLeaseThresholdSeconds must also move the document's due_at to its end.
const longLeaseThresholdSeconds = 60

// IsLongLease reports whether a lease from now to until is so long that due_at must be moved to its end.
// Otherwise every claim query in the meantime would have to scan past the leased document.
func IsLongLease(now, until float64) bool { return until > now+longLeaseThresholdSeconds }

// excludeLeasesEndingBetween returns a condition that excludes documents whose lease or backoff ends between
// after and before. An invalid lease.until excludes nothing. The condition costs half as much as an $expr,
// but must rule out arrays, because query operators match their elements.
func excludeLeasesEndingBetween(after, before float64) bson.E {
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
	Relay       bool     // the claimer is a Relay, which follows extra rules for queued leases and entry limits
	Queued      bool     // the claimed executions may have to wait for a free worker
	TimersPass  bool     // due timers may overtake an event that is backing off
}

// ClaimableFilter matches executions that are due, and neither leased nor backing off.
func (t ClaimParams) ClaimableFilter(now float64) bson.D {
	return filterByDefinitionIDs(t.Definitions, e("due_at", op("$lte", now)), excludeLeasesEndingBetween(now, maxUnixSeconds))
}

func filterByDefinitionIDs(definitions []string, conditions ...bson.E) bson.D {
	if len(definitions) > 0 {
		return append(conditions, e("definition_id", op("$in", definitions)))
	}
	return conditions
}

// DueRange selects which of the due executions, ordered by due_at, a claim reads.
type DueRange struct {
	From          float64  // lowest due_at to read; 0 means no lower bound
	Skip          int      // number of executions to skip
	Backwards     bool     // read the highest due_at first
	FirstAttempts bool     // exclude executions whose delivery is a retry
	Except        []string // execution IDs to exclude
	Shallow       bool     // return at most ShallowEntries events and spawns per execution
	Limit         int
}

// DefinitionDueIndex is the key pattern of the index for claims that are limited to certain definitions.
var DefinitionDueIndex = ascendingSort("definition_id", "due_at")

// dueIndexHint returns the index hint for a query for due work. Without a hint the planner may prefer the
// due_at index, which also holds the backlogs of other definitions.
func dueIndexHint(definitions []string) any {
	if len(definitions) > 0 {
		return DefinitionDueIndex
	}
	return nil
}

// DueQuery returns a query for claim candidates and their pending entries, in due_at order. It excludes
// leased executions, because FastClaim leaves due_at unchanged. Executions with a long lease or backoff are
// included, so that the caller can advance their due_at.
func DueQuery(now float64, definitions []string, dueRange DueRange) Query {
	bounds, order := bson.D{e("$lte", now)}, 1
	if dueRange.From > 0 {
		bounds = append(bounds, e("$gte", dueRange.From))
	}
	if dueRange.Backwards {
		order = -1
	}
	filter := filterByDefinitionIDs(definitions, e("due_at", bounds), excludeLeasesEndingBetween(now, now+longLeaseThresholdSeconds))
	if len(dueRange.Except) > 0 {
		filter = append(filter, e("_id", op("$nin", dueRange.Except)))
	}
	if dueRange.FirstAttempts {
		filter = append(filter, e("$or", bson.A{op("lease.attempts", op("$not", op("$gt", 0))), timerMayOvertakeBackoffFilter(now)}))
	}
	fields := claimCandidateProjection
	if dueRange.Shallow {
		fields = cheapClaimCandidateProjection
	}
	return Query{Filter: filter, Fields: fields, Sort: op("due_at", order), Hint: dueIndexHint(definitions), Skip: dueRange.Skip, Limit: dueRange.Limit}
}

// FastClaim returns the filter and update that lease executions whose pending entries have all been read. The
// filter matches only if those entries are unchanged. The update needs no pipeline and changes no index, so
// it costs half as much as ClaimUpdate.
func (r *Rules) FastClaim(read *EntrySet, now float64, t ClaimParams, token string) (filter, update bson.D) {
	filter = append(AnyID(read.IDs()), filterByDefinitionIDs(t.Definitions, e("lease", nil), e("due_at", op("$lte", now)))...)
	lease := bson.D{e("token", token), e("until", t.Until), e("attempts", 1)}
	if t.Queued {
		lease = append(lease, e("queued", true))
	}
	return append(filter, r.pendingSeqsFilter("$eq", read)...), op("$set", op("lease", lease))
}

// ClaimUpdate returns the general claim pipeline. It stores a lease if an entry is due, and otherwise
// corrects due_at. It checks field types, because one damaged document would fail the whole batch.
func (r *Rules) ClaimUpdate(now float64, t ClaimParams, token string, size LeaseSize) bson.A {
	if t.TimersPass {
		return r.WithSplitLeases().claimUpdateWithTimerOvertaking(now, t, token, size)
	}
	return append(bson.A{op("$set", op("due_at", letExpr("next", r.nextDeliveryTimeExpr(now), dueAtKeepingQueuePositionExpr(now))))}, r.grantLeaseStages(now, t, r.newLeaseExpr(now, t, token), size)...)
}

// newLeaseExpr returns an expression for the lease that a claim stores. The caller must bind $$head to the
// name of the first pending entry, and $$tried to whether that entry has been attempted before.
func (r *Rules) newLeaseExpr(now float64, t ClaimParams, token string) bson.D {
	round, head := and(isDocument("$lease.round"), not(leaseExpiredExpr)), any("$$head")
	if t.Relay { // a lease limited to leftover entries may skip the first entry, so do not blame that entry for a crash
		head = cond(round, removedEntryName, head)
	}
	lease := bson.D{
		e("token", literal(token)), e("until", t.Until),
		e("attempts", cond("$$tried", op("$add", bson.A{"$lease.attempts", 1}), 1)), e("head", head),
		e("since", cond("$$tried", "$lease.since", removeField)), e("deaths", crashCountExpr), e("excused", cond("$$tried", expiredWhileQueuedCountExpr, removeField)),
		e("stuck", cond("$$tried", stuckSinceExpr(now), removeField)), e("cause", cond("$$tried", "$lease.cause", removeField)),
	}
	if !t.Relay {
		return lease
	}
	limit := leaseEntryLimitExpr(now)
	if r.separateTimerBackoff { // do not limit the events read: a timer's handler receives all events that the timer overtakes
		limit = cond(isDocument(overtakenEventStatePath), removeField, limit)
	}
	return append(lease,
		e("queued", cond(or(t.Queued, claimFollowsCrashExpr), true, removeField)), e("carry", limit), e("round", cond(round, "$lease.round", removeField)),
		e("due", cond(and(t.Queued, not(claimFollowsCrashExpr)), "$due_at", removeField)), // a release restores this due_at; omitted after a crash, so that a poison message cannot block the queue
	)
}

// grantLeaseStages returns the stages that store lease if the document is due. An earlier stage must have
// recomputed due_at.
func (r *Rules) grantLeaseStages(now float64, t ClaimParams, lease bson.D, size LeaseSize) bson.A {
	tried := and(attemptsBelongToEntryExpr("$$head"), isValidCountExpr("$lease.attempts"))
	pending, due := compare(ifNull("$due_at", nil), "$ne", nil), compare("$due_at", "$lte", now)
	last := recomputeStuckAtStage
	if size != FullLease {
		last = shrinkLeaseStage(size)
	}
	return bson.A{
		op("$set", bson.D{ // cond makes $set replace the stored lease; a plain document would be merged into it
			e("lease", cond(and(pending, due), letExpr("head", r.firstEntryNameExpr(), letExpr("tried", tried, lease)), ifNull("$lease", removeField))),
			e("due_at", cond(pending, cond(due, t.Until, "$due_at"), removeField)),
		}),
		last,
	}
}

// firstEntryNameExpr returns an expression that names the next entry to deliver. The lease counts the
// attempts of that entry. Events and spawns are named by sequence number, timers by time and stored name.
func (r *Rules) firstEntryNameExpr() any {
	head := firstTimerNameExpr
	for _, kind := range SequencedKinds { // spawns are delivered before events, so their cond must be outermost
		if path := "$" + kind.Field(); r.Relayed.Has(kind) {
			conditions := bson.A{op("$isArray", path), compare(path, "$ne", bson.A{})}
			if r.separateTimerBackoff {
				conditions = append(conditions, not(isDocument(overtakenEventStatePath)))
			}
			head = cond(and(conditions...), entryNameExpr(kind, op("$arrayElemAt", bson.A{path + ".seq", 0})), head)
		}
	}
	return head
}

// firstTimerNameExpr is the name under which a lease counts the attempts of the earliest timer.
var firstTimerNameExpr = letExpr("timer", firstTimerExpr, timerNameExpr("$$timer.v", ifNull("$$timer.k", "")))

func entryNameExpr(kind Kind, number any) bson.D {
	return op("$concat", bson.A{kind.Name() + ":", cond(op("$isNumber", number), op("$toString", number), "")}) // $toString can fail on a date, which would fail the batch
}

// entryNameExprs returns expressions for each name under which a lease may count the attempts of entry k.
func (k Key) entryNameExprs() (all bson.A) {
	if k.Kind != Timers {
		return bson.A{entryNameExpr(k.Kind, k.Seq)}
	}
	for _, name := range k.Names {
		all = append(all, timerNameExpr(k.At, literal(name)))
	}
	return all
}

func timerNameExpr(at, key any) bson.D {
	return op("$concat", bson.A{entryNameExpr(Timers, at), ":", key})
}

// removedEntryName is stored in lease.head, which names the entry whose attempts are counted, once that entry
// has been removed. It matches no entry.
const removedEntryName = "acked"

// attemptsBelongToEntryExpr returns an expression that tests whether the lease's attempts were counted for
// the named entry. A lease that names no entry, as after FastClaim, matches every entry.
func attemptsBelongToEntryExpr(entryName any) bson.D {
	return or(isUnset("$lease.head"), compare("$lease.head", "$eq", entryName))
}

// RecomputeDueAt returns the update that corrects due_at, timer_at and stuck_at.
func (r *Rules) RecomputeDueAt(now float64) bson.A {
	return bson.A{r.WithSplitLeases().dropStaleRetryStateStage(now, isUnset("$lease.token")), r.WithSplitLeases().recomputeDueTimesStage(now), recomputeStuckAtStage}
}

// Each claim counts an attempt, and also a crash if the previous lease expired. A lease that expired while
// marked as waiting for a worker (lease.queued) is counted in lease.excused instead of as a crash. After a
// crash, the relay clears that mark before it calls a handler, so a poison message escapes the count at most
// once.

var (
	leaseExpiredExpr   = hasType("$lease.token", "string") // a token left at claim time means expiry, because finishing a lease removes it
	leaseWasQueuedExpr = compare("$lease.queued", "$eq", true)

	// claimFollowsCrashExpr tests whether a lease has expired since the last handler error. If so, the claim
	// stores a crash count.
	claimFollowsCrashExpr = or(leaseExpiredExpr, and("$$tried", not(isUnset("$lease.deaths"))))

	// crashCountExpr is the new value of lease.deaths: the number of consecutive lease holders that crashed
	// or lost the lease after starting a handler. Storing a handler error resets the count.
	crashCountExpr = cond(claimFollowsCrashExpr, cond("$$tried", incrementIfExpr("$lease.deaths", and(leaseExpiredExpr, not(leaseWasQueuedExpr))), 0), removeField)

	expiredWhileQueuedCountExpr = cond(and(leaseExpiredExpr, leaseWasQueuedExpr), incrementIfExpr("$lease.excused", true), "$lease.excused")
)

func incrementIfExpr(counterPath string, when any) bson.D {
	return op("$add", bson.A{cond(isValidCountExpr(counterPath), counterPath, 0), cond(when, 1, 0)})
}

// MarkStartedUpdate marks a lease as no longer waiting for a worker, so that its expiry counts as a crash.
var MarkStartedUpdate = op("$unset", op("lease.queued", ""))
