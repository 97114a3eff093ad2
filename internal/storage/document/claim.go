package document

import (
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// longLeaseThresholdSeconds is the duration above which a lease or backoff counts as long; see IsLongLease.
const longLeaseThresholdSeconds = 60

// IsLongLease reports whether a lease with the given start and end is so long that the claim must also postpone due_at to that end.
// Otherwise every claim query would have to scan past the document for the whole lease. For a shorter lease, a claim normally leaves
// due_at unchanged, because updating the index would double the claim's cost.
func IsLongLease(now, until float64) bool { return until > now+longLeaseThresholdSeconds }

// excludeLeasesEndingBetween returns a condition that excludes documents whose lease or backoff ends strictly
// between the two times. A document with a malformed lease is not excluded.
func excludeLeasesEndingBetween(after, before float64) bson.E {
	// Query operators cost half as much as an $expr, but they also match inside arrays, so rule arrays out.
	return e("$nor", bson.A{bson.D{
		e("lease", op("$not", op("$type", "array"))),
		e("lease.until", bson.D{
			e("$type", bson.A{"double", "int", "long"}), e("$not", op("$type", "array")), e("$gt", after), e("$lt", before),
		}),
	}})
}

// ClaimParams holds the parameters of one claim.
type ClaimParams struct {
	LeaseFor    time.Duration
	Until       float64  // expiry time of the leases that one write takes; set by StartingAt
	Definitions []string // definition IDs to claim; empty means all
	IDs         IDRange  // only executions with these IDs are claimed
	Relay       bool     // the caller is a Relay, so the lease also stores relay settings, such as how many entries to read
	Queued      bool     // the claimed executions may have to wait for a free worker
	TimersPass  bool     // due timers may be delivered while a failed event waits for its retry
}

// StartingAt returns the parameters for a write at the given time. A claim can make several writes, each after the last has timed out, so a
// shared expiry time could have passed.
func (t ClaimParams) StartingAt(now float64) ClaimParams {
	t.Until = now + t.LeaseFor.Seconds()
	return t
}

// ClaimableFilter matches executions that are due, and are not leased, backing off or paused.
func (t ClaimParams) ClaimableFilter(now float64) bson.D {
	return filterByDefinitionIDs(t.Definitions, e("due_at", op("$lte", now)), notPausedFilter, excludeLeasesEndingBetween(now, maxUnixSeconds))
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
	Floor         float64  // a bound like From that only skips deleted index keys (package scanbound), so IsHead ignores it
	Skip          int      // number of executions to skip
	Backwards     bool     // read the highest due_at first
	FirstAttempts bool     // exclude executions whose delivery is a retry
	IDs           IDRange  // execution IDs to include
	Except        []string // execution IDs to exclude
	Limit         int
}

// IsHead reports whether the range starts at the head of the queue, which is the execution that has been due longest, and Except is empty.
func (r DueRange) IsHead() bool {
	return r.From == 0 && r.Skip == 0 && !r.Backwards && len(r.Except) == 0
}

// DefinitionDueIndex is the key pattern of the index for claims that are limited to certain definitions.
var DefinitionDueIndex = ascendingSort("definition_id", "due_at")

// dueIndexHint returns the index hint for a query that is limited to definitions or IDs, or else nil. Without
// the hint, the server may scan the work of all other definitions, or all executions in the range.
func dueIndexHint(definitions []string, ids IDRange) any {
	switch {
	case len(definitions) > 0:
		return DefinitionDueIndex
	case ids != IDRange{}:
		return ascendingSort("due_at")
	}
	return nil
}

// DueQuery returns a query for executions to claim, with their pending entries, in due_at order. An execution
// can have a past due_at while a lease or backoff blocks it. If the block ends within a minute, the query
// skips the execution. Otherwise it is returned, so that the caller can postpone due_at and spare later
// scans. Any conditions restrict due_at further.
func DueQuery(now float64, definitions []string, dueRange DueRange, conditions ...bson.E) Query {
	bounds := append(bson.D{e("$lte", now)}, conditions...)
	order := 1
	if from := max(dueRange.From, dueRange.Floor); from > 0 {
		bounds = append(bounds, e("$gte", from))
	}
	if dueRange.Backwards {
		order = -1
	}
	filter := filterByDefinitionIDs(definitions, e("due_at", bounds), excludeLeasesEndingBetween(now, now+longLeaseThresholdSeconds))
	filter = append(filter, dueRange.IDs.filter(dueRange.Except)...)
	if dueRange.FirstAttempts {
		filter = append(filter, e("$or", bson.A{op("lease.attempts", op("$not", op("$gt", 0))), timerDueDuringEventBackoffFilter(now)}))
	}
	return Query{
		Filter: filter, Fields: claimCandidateProjection, Sort: op("due_at", order), Hint: dueIndexHint(definitions, dueRange.IDs),
		Skip: dueRange.Skip, Limit: dueRange.Limit,
	}
}

// TiedQueries builds the queries that replace DueQuery if many executions at the head of the queue have the same due_at, DueAt.
// Package readahead uses them to read the IDs of those executions once, and then to fetch each page by ID.
type TiedQueries struct {
	Now, DueAt  float64
	Definitions []string
	Page        DueRange
}

// Earlier returns the query for the executions that are due before DueAt.
func (t TiedQueries) Earlier() Query {
	return DueQuery(t.Now, t.Definitions, t.Page, e("$lt", t.DueAt))
}

// IDs returns the query for the IDs of the first limit executions that are due at DueAt.
func (t TiedQueries) IDs(limit int) Query {
	t.Page.Limit = limit
	return DueQuery(t.Now, t.Definitions, t.Page, e("$eq", t.DueAt)).WithFields(OnlyID)
}

// ByID returns the query for the executions in ids that still match the query of TiedQueries.IDs. Its results are unordered. It hints
// the _id index, because the planner might otherwise scan every due execution.
func (t TiedQueries) ByID(ids []bson.RawValue) Query {
	t.Page.IDs = IDRange{} // the IDs are already in the range
	q := DueQuery(t.Now, t.Definitions, t.Page, e("$eq", t.DueAt))
	return Query{Filter: append(AnyRawID(ids), q.Filter...), Fields: q.Fields, Hint: ascendingSort("_id")}
}

// FastClaim returns the filter and update that lease the executions in the given set. The update changes no indexed field, so it costs
// half as much as ClaimUpdate. The set must hold all pending entries of those executions, as the caller has read them, and the filter
// matches only if the entries are unchanged. Either every execution in the set must have a due timer, or none.
func (r *Rules) FastClaim(read *EntrySet, now float64, claim ClaimParams, token string) (filter bson.D, update any) {
	filter = append(AnyID(read.IDs()), filterByDefinitionIDs(claim.Definitions, e("lease", nil), e("due_at", op("$lte", now)), notPausedFilter)...)
	filter = append(filter, r.unchangedFilter(read)...)
	// Since the caller read the event, another relay may have attempted it, and the event may have been dead-lettered and requeued.
	// The caller's copy would lack the field "buried" (see WasBuried), and would be delivered as if no handler had ever begun it.
	if r.CountsEveryAttempt {
		filter = append(filter, e("outbox.buried", op("$exists", false)))
	}
	lease := claim.firstLease(now, token)
	if !read.has(Timers) {
		return filter, op("$set", op("lease", lease))
	}
	// Store the ID of the first entry in lease.head. Otherwise, if a commit replaced the timer, the new timer would inherit the old
	// timer's attempt count. The server must compute the ID, because the ID contains a time in the server's own formatting.
	return filter, bson.A{op("$set", op("lease", mergeObjects(literal(lease), op("head", r.nextEntryToDeliverIDExpr()))))}
}

// firstLease returns the lease for entries that have had no attempt.
func (t ClaimParams) firstLease(now float64, token string) bson.D {
	lease := bson.D{e("token", token), e("until", t.Until), e("claimed_at", now), e("attempts", 1)}
	if t.Queued {
		lease = append(lease, e("queued", true))
	}
	return lease
}

// NamedClaim returns the filter and update that lease an execution if it has the given commit, a few events, and nothing else to deliver.
// Like FastClaim, it changes no indexed field. The caller must take the entries from the resulting document.
func NamedClaim(id string, commit CommitID, now float64, claim ClaimParams, token string) (filter, update bson.D) {
	filter = append(ByID(id), filterByDefinitionIDs(claim.Definitions,
		e("commits."+commit.slotKey(), bson.ObjectID(commit)), e("lease", nil), e("due_at", op("$lte", now)), notPausedFilter,
		e("outbox.0", op("$exists", true)), e(fmt.Sprint("outbox.", MaxFastPathEntries), op("$exists", false)),
		noPendingEntriesFilter(Spawns), e("timer_at", op("$not", op("$lte", now))),
	)...)
	return filter, op("$set", op("lease", claim.firstLease(now, token)))
}

// NamedClaimFields returns the projection for NamedClaim. It omits only the fields that can be large, which is cheaper for the server than
// LeasedFields.
func NamedClaimFields(withSnapshot bool) bson.D {
	omitted := bson.D{e("trace", 0), e("trace_at", 0), e("processed", 0), e("dead", 0)}
	if withSnapshot {
		return omitted
	}
	return append(omitted, e("data", 0))
}

// ClaimUpdate returns the update that leases an execution if one of its entries is due, and otherwise
// corrects due_at. It checks field types, so that one damaged document cannot fail a batch of claims.
func (r *Rules) ClaimUpdate(now float64, claim ClaimParams, token string, size LeaseSize) bson.A {
	if claim.TimersPass {
		return r.WithSplitLeases().claimTimerOrEventUpdate(now, claim, token, size)
	}
	return append(bson.A{op("$set", op("due_at", letExpr("next", r.nextDeliveryTimeExpr(now), dueAtKeepingQueuePositionExpr(now))))}, r.grantLeaseStages(now, claim, r.newLeaseExpr(now, claim, token), size)...)
}

// newLeaseExpr returns an expression for the lease that a claim stores. The caller must define two variables:
//   - $$head: the ID of the first pending entry.
//   - $$tried: whether that entry has been attempted before.
func (r *Rules) newLeaseExpr(now float64, claim ClaimParams, token string) bson.D {
	round := and(isSubdocumentExpr("$lease.round"), not(leaseStillHasTokenExpr))
	head := any("$$head")
	// A crash is counted against the entry in lease.head, normally the first pending entry. But if the previous relay ran out of time,
	// this relay starts with the entries that were left over (lease.round), which may not include the first pending entry. Store a
	// placeholder that matches no entry, so that a crash is not blamed on an entry that was not being delivered.
	if claim.Relay {
		head = cond(round, idMatchingNoEntry, head)
	}
	lease := bson.D{
		e("token", literal(token)), e("until", claim.Until), e("claimed_at", now),
		e("attempts", cond("$$tried", op("$add", bson.A{"$lease.attempts", 1}), 1)), e("head", head),
		e("since", cond("$$tried", "$lease.since", removeField)), e("deaths", crashCountExpr), e("excused", cond("$$tried", expiriesAwaitingWorkerCountExpr, removeField)),
		e("stuck", cond("$$tried", stuckSinceExpr(now), removeField)), e("cause", cond("$$tried", "$lease.cause", removeField)),
		e("postponed", cond("$$tried", "$lease.postponed", removeField)),
	}
	if !claim.Relay {
		return lease
	}
	limit := leaseEntryLimitExpr(now)
	// A retry normally reads only one event. Lift that limit if a timer fires while a failed event waits for
	// its retry, because the timer's handler may list the waiting events (PassedEntries) to cancel them.
	if r.timersBackOffApartFromEvents {
		limit = cond(isSubdocumentExpr(failedEventRetryStatePath), removeField, limit)
	}
	return append(lease,
		e("queued", cond(or(claim.Queued, claimFollowsCrashExpr), true, removeField)), e("carry", limit), e("round", cond(round, "$lease.round", removeField)),
		e("final", "$lease.final"),
		// Save due_at, so that a released execution keeps its place in the claim order. Do not save it if the
		// last relay crashed. An execution that causes crashes could otherwise stay first forever.
		e("due", cond(and(claim.Queued, not(claimFollowsCrashExpr)), "$due_at", removeField)),
	)
}

// grantLeaseStages returns the stages that store the given lease if the document is due. An earlier stage must have recomputed due_at.
func (r *Rules) grantLeaseStages(now float64, claim ClaimParams, lease bson.D, size LeaseSize) bson.A {
	tried := and(attemptsBelongToEntryExpr("$$head"), isValidCountExpr("$lease.attempts"))
	pending := compare(ifNull("$due_at", nil), "$ne", nil)
	due := compare("$due_at", "$lte", now)
	last := recomputeStuckAtStage
	if size != FullLease {
		last = dropOptionalLeaseFieldsStage(size)
	}
	return bson.A{
		op("$set", bson.D{ // without cond, $set would merge the new lease into the old lease instead of replacing it
			e("lease", cond(and(pending, due), letExpr("head", r.nextEntryToDeliverIDExpr(), letExpr("tried", tried, lease)), ifNull("$lease", removeField))),
			e("due_at", cond(pending, cond(due, claim.Until, "$due_at"), removeField)),
		}),
		last,
	}
}

// nextEntryToDeliverIDExpr returns an expression for the ID of the next entry to deliver, such as "outbox:7", "spawn:3"
// or "timer:<time>:<key>". The lease stores the ID in lease.head to tie its attempt count to that entry.
func (r *Rules) nextEntryToDeliverIDExpr() any {
	head := earliestTimerEntryIDExpr
	// The priority is spawns (requests for child executions), then events, then timers. The expression is
	// built from the lowest priority up: each iteration overrides the result so far if its kind is pending.
	for _, kind := range SequencedKinds {
		path := "$" + kind.Field()
		if r.Relayed.Has(kind) {
			conditions := bson.A{op("$isArray", path), compare(path, "$ne", bson.A{})}
			if r.timersBackOffApartFromEvents {
				conditions = append(conditions, not(isSubdocumentExpr(failedEventRetryStatePath)))
			}
			head = cond(and(conditions...), entryIDExpr(kind, op("$arrayElemAt", bson.A{path + ".seq", 0})), head)
		}
	}
	return head
}

// earliestTimerEntryIDExpr identifies the earliest timer in the form that lease.head stores: "timer:<time>:<key>".
var earliestTimerEntryIDExpr = letExpr("timer", earliestTimerWithNameExpr, timerEntryIDExpr("$$timer.v", ifNull("$$timer.k", "")))

func entryIDExpr(kind Kind, number any) bson.D {
	return op("$concat", bson.A{kind.Name() + ":", cond(op("$isNumber", number), op("$toString", number), "")}) // convert only numbers: $toString can fail on a damaged value, which would fail the whole batch
}

// entryIDSpellingExprs returns expressions for the IDs by which a lease may refer to entry k. A timer can have two,
// because mongostore and the Python library harel may escape its name differently.
func (k Key) entryIDSpellingExprs() (all bson.A) {
	if k.Kind != Timers {
		return bson.A{entryIDExpr(k.Kind, k.Seq)}
	}
	for _, name := range k.Names {
		all = append(all, timerEntryIDExpr(k.At, literal(name)))
	}
	return all
}

func timerEntryIDExpr(at, key any) bson.D {
	return op("$concat", bson.A{entryIDExpr(Timers, at), ":", key})
}

// idMatchingNoEntry is a placeholder for lease.head, which identifies the entry whose attempts the lease counts.
// Storing the placeholder, for example after that entry is acked, makes the next entry's attempts count from zero.
const idMatchingNoEntry = "acked"

// attemptsBelongToEntryExpr tests whether the attempts counted in the lease were made for the entry with the given ID.
// A lease without lease.head matches every entry.
func attemptsBelongToEntryExpr(entryID any) bson.D {
	return or(isUnset("$lease.head"), compare("$lease.head", "$eq", entryID))
}

// RecomputeDueAt returns the update that corrects due_at, timer_at and stuck_at.
func (r *Rules) RecomputeDueAt(now float64) bson.A {
	return append(bson.A{saveRevokedLeaseStage, r.WithSplitLeases().stageToResetRetryIfEntryChanged(now, hasNoHolderExpr)}, r.rescheduleStages(now)...)
}

// RecomputeOnlyDueAt is the fallback for RecomputeDueAt in a document at the 16 MiB limit. It corrects only due_at, so it adds no
// field to a document that already has a due_at.
func (r *Rules) RecomputeOnlyDueAt(now float64) bson.A {
	return bson.A{op("$set", bson.D{r.WithSplitLeases().dueAtField(now, afterLeaseExpr(now))})}
}

// Every claim counts one attempt. If the previous lease expired, the claim also counts one crash, unless that lease had the flag
// lease.queued, which says that the execution was still waiting for a free worker.
//
// Removing the flag costs a write, so a relay may call the handler with the flag still set. If the handler then crashes the
// process, that crash is not counted. This happens at most once per entry, because after an expired lease, a relay removes the flag
// before it calls the handler; see AttemptStart.

var (
	leaseStillHasTokenExpr       = hasType("$lease.token", "string") // finishing a lease removes its token, so a claim that finds a token knows that the lease expired
	leaseWasWaitingForWorkerExpr = compare("$lease.queued", "$eq", true)

	// claimFollowsCrashExpr tests whether the last delivery attempt may have crashed. An expired lease is the
	// sign of a crash. The result stays true for later claims of the entry, until a handler returns an error.
	claimFollowsCrashExpr = or(leaseStillHasTokenExpr, and("$$tried", not(isUnset("$lease.deaths"))))

	// crashCountExpr is the new value of lease.deaths: the number of consecutive lease holders that crashed
	// or lost the lease after starting a handler. Storing a handler error resets the count.
	crashCountExpr = cond(claimFollowsCrashExpr, cond("$$tried", conditionalIncrementExpr("$lease.deaths", and(leaseStillHasTokenExpr, not(leaseWasWaitingForWorkerExpr))), 0), removeField)

	expiriesAwaitingWorkerCountExpr = cond(and(leaseStillHasTokenExpr, leaseWasWaitingForWorkerExpr), conditionalIncrementExpr("$lease.excused", true), "$lease.excused")
)

func conditionalIncrementExpr(counterPath string, when any) bson.D {
	return op("$add", bson.A{cond(isValidCountExpr(counterPath), counterPath, 0), cond(when, 1, 0)})
}
