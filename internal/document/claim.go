package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
)

// heldLong is after how many seconds of a lease or a backoff due_at has to move along.
const heldLong = 60

// HeldLong reports whether a lease that begins now and ends at until has to move due_at, because it
// would stand in the way of claims for too long.
func HeldLong(now, until float64) bool { return until > now+heldLong }

// notHeld leaves out what is held, or kept back, until a time between the two. The end of a lease that
// is no time keeps nobody out. It is the classic form of heldUntil, at half its cost: in it arrays
// match by their elements.
func notHeld(after, before float64) bson.E {
	return e("$nor", bson.A{bson.D{
		e("lease", op("$not", op("$type", "array"))),
		e("lease.until", bson.D{
			e("$type", bson.A{"double", "int", "long"}), e("$not", op("$type", "array")), e("$gt", after), e("$lt", before),
		}),
	}})
}

// Terms are those of one claim.
type Terms struct {
	Until       float64  // when its leases end
	Definitions []string // of the executions that it may take; empty: all
	Relay       bool     // its holder follows the rules of lease.queued and lease.carry
	Queued      bool     // the holder may not start its leases at once
	TimersPass  bool     // due timers pass an event that is backing off
}

// Free finds what a claim may take: executions that are due and that nobody holds.
func (t Terms) Free(now float64) bson.D {
	return ofDefinitions(t.Definitions, e("due_at", op("$lte", now)), notHeld(now, lastSecond))
}

func ofDefinitions(definitions []string, conditions ...bson.E) bson.D {
	if len(definitions) > 0 {
		return append(conditions, e("definition_id", op("$in", definitions)))
	}
	return conditions
}

// Line is the part of what is due that a claim looks at.
type Line struct {
	From          float64  // the due_at that it begins at; 0: the first
	Skip          int      // executions that it passes over from there
	Backwards     bool     // it begins at the last
	FirstAttempts bool     // it leaves out retries
	Except        []string // executions that it leaves out
	Shallow       bool     // it ships ShallowEntries of a kind at most
	Limit         int
}

// ByDefinition are the keys of the index that serves claims for some definitions.
var ByDefinition = ascending("definition_id", "due_at")

// dueIndex is the index that a query for due work must use. Without the hint the planner may prefer the one on
// due_at, which holds the backlogs of other definitions too.
func dueIndex(definitions []string) any {
	if len(definitions) > 0 {
		return ByDefinition
	}
	return nil
}

// Due finds the executions that look due, the longest due first, with what they owe, over the index on
// due_at. What is held is left out, because a claim leaves due_at as it is; but what is held for long
// comes too, to be put back.
func Due(now float64, definitions []string, line Line) Query {
	since, order := bson.D{e("$lte", now)}, 1
	if line.From > 0 {
		since = append(since, e("$gte", line.From))
	}
	if line.Backwards {
		order = -1
	}
	filter := ofDefinitions(definitions, e("due_at", since), notHeld(now, now+heldLong))
	if len(line.Except) > 0 {
		filter = append(filter, e("_id", op("$nin", line.Except)))
	}
	if line.FirstAttempts {
		filter = append(filter, e("$or", bson.A{op("lease.attempts", op("$not", op("$gt", 0))), timerMayPass(now)}))
	}
	fields := candidateFields
	if line.Shallow {
		fields = shallowFields
	}
	return Query{Filter: filter, Fields: fields, Sort: op("due_at", order), Hint: dueIndex(definitions), Skip: line.Skip, Limit: line.Limit}
}

// TakeRead is a claim of executions whose pending entries were all read. It takes those that still have
// exactly these. As a classic update that changes no index it costs half of Take.
func (r *Rules) TakeRead(read *EntrySet, now float64, t Terms, token string) (filter, update bson.D) {
	filter = append(AnyID(read.IDs()), ofDefinitions(t.Definitions, e("lease", nil), e("due_at", op("$lte", now)))...)
	lease := bson.D{e("token", token), e("until", t.Until), e("attempts", 1)}
	if t.Queued {
		lease = append(lease, e("queued", true))
	}
	return append(filter, r.pendingIs("$eq", read)...), op("$set", op("lease", lease))
}

// Take is the update of any claim: a lease where something is owed by now, else a due_at that is
// true. It checks the type of what it reads, because one damaged document would fail the batch.
func (r *Rules) Take(now float64, t Terms, token string, size LeaseSize) bson.A {
	if t.TimersPass {
		return r.Passing().takePassing(now, t, token, size)
	}
	return append(bson.A{op("$set", op("due_at", let("owed", r.owed(now), inPlace(now))))}, r.grant(now, t, r.takenLease(now, t, token), size)...)
}

// takenLease is the lease that a claim stores. It reads $$head and $$tried.
func (r *Rules) takenLease(now float64, t Terms, token string) bson.D {
	round, head := and(isDocument("$lease.round"), not(expired)), any("$$head")
	if t.Relay { // a round may leave out the first entry, which a crash must not count against then
		head = cond(round, ackedHead, head)
	}
	lease := bson.D{
		e("token", literal(token)), e("until", t.Until),
		e("attempts", cond("$$tried", op("$add", bson.A{"$lease.attempts", 1}), 1)), e("head", head),
		e("since", cond("$$tried", "$lease.since", remove)), e("deaths", deaths), e("excused", cond("$$tried", excused, remove)),
		e("stuck", cond("$$tried", stuckSince(now), remove)), e("cause", cond("$$tried", "$lease.cause", remove)),
	}
	if !t.Relay {
		return lease
	}
	carried := carry(now)
	if r.passing { // a timer's handler sees the events that it passes
		carried = cond(isDocument(passedState), remove, carried)
	}
	return append(lease,
		e("queued", cond(or(t.Queued, followsCrash), true, remove)), e("carry", carried), e("round", cond(round, "$lease.round", remove)),
		e("due", cond(and(t.Queued, not(followsCrash)), "$due_at", remove)), // for a release; suspects must not block the head
	)
}

// grant stores a lease where due_at, which an earlier stage has recomputed, has come.
func (r *Rules) grant(now float64, t Terms, lease bson.D, size LeaseSize) bson.A {
	tried := and(isTried("$$head"), isNumber("$lease.attempts"))
	owes, due := compare(orElse("$due_at", nil), "$ne", nil), compare("$due_at", "$lte", now)
	last := findStuck
	if size != FullLease {
		last = shrink(size)
	}
	return bson.A{
		op("$set", bson.D{ // in a second step, because $set merges a document into the one that stands there
			e("lease", cond(and(owes, due), let("head", r.head(), let("tried", tried, lease)), orElse("$lease", remove))),
			e("due_at", cond(owes, cond(due, t.Until, "$due_at"), remove)),
		}),
		last,
	}
}

// head names the first entry in the order of delivery, whose attempts a lease counts: an event or a
// child by its number, a timer by its time and its key.
func (r *Rules) head() any {
	head := timerHead
	for _, kind := range Numbered { // children come before events, so they are asked last
		if path := "$" + kind.Field(); r.Relayed.Has(kind) {
			some := bson.A{op("$isArray", path), compare(path, "$ne", bson.A{})}
			if r.passing {
				some = append(some, not(isDocument(passedState)))
			}
			head = cond(and(some...), named(kind, op("$arrayElemAt", bson.A{path + ".seq", 0})), head)
		}
	}
	return head
}

// timerHead names the first timer.
var timerHead = let("timer", firstTimer, timerNamed("$$timer.v", orElse("$$timer.k", "")))

func named(kind Kind, number any) bson.D {
	return op("$concat", bson.A{kind.Name() + ":", cond(op("$isNumber", number), op("$toString", number), "")}) // a date may have no text, and fail the batch
}

// names are those that the entry may have as a head.
func (k Key) names() (all bson.A) {
	if k.Kind != Timers {
		return bson.A{named(k.Kind, k.Seq)}
	}
	for _, name := range k.Names {
		all = append(all, timerNamed(k.At, literal(name)))
	}
	return all
}

func timerNamed(at, key any) bson.D { return op("$concat", bson.A{named(Timers, at), ":", key}) }

// ackedHead names no entry: the attempts in the lease are those of one that is gone.
const ackedHead = "acked"

// isTried is whether the attempts in the lease are those of the entry that is first. TakeRead names
// none: it counts for whatever is first.
func isTried(head any) bson.D {
	return or(isNothing("$lease.head"), compare("$lease.head", "$eq", head))
}

// Mend is the update that makes due_at true, and with it stuck_at.
func (r *Rules) Mend(now float64) bson.A {
	return bson.A{r.Passing().dropStale(now, isNothing("$lease.token")), r.Passing().whenDue(now), findStuck}
}
