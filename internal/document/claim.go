package document

import (
	"cmp"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/batch"
	"github.com/execstore/mongostore/internal/rawbson"
)

// LeaseEntries is how many entries of each kind one lease carries at most.
const LeaseEntries = 100

// heldLong is after how many seconds of a lease or a backoff due_at has to move along.
const heldLong = 60

// HeldLong reports whether a lease that begins now and ends at until has to move due_at, because it
// would stand in the way of claims for too long.
func HeldLong(now, until float64) bool { return until > now+heldLong }

// Free finds what a claim may take: executions that are due and that nobody holds.
func Free(now float64) bson.D { return bson.D{e("due_at", op("$lte", now)), notHeld(now, lastSecond)} }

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

// Line is the part of what is due that a claim looks at.
type Line struct {
	From      float64 // the due_at that it begins at; 0: the first
	Backwards bool    // it begins at the last
	Limit     int
}

// Due finds the executions that look due, the longest due first, with what they owe, over the index on
// due_at. What is held is left out, because a claim leaves due_at as it is; but what is held for long
// comes too, to be put back.
func Due(now float64, line Line) Query {
	since, order := bson.D{e("$lte", now)}, 1
	if line.From > 0 {
		since = append(since, e("$gte", line.From))
	}
	if line.Backwards {
		order = -1
	}
	return Query{
		Filter: bson.D{e("due_at", since), notHeld(now, now+heldLong)}, Fields: WorkFields, Sort: op("due_at", order), Limit: line.Limit,
	}
}

// DueAt finds the due_at of the execution that stands at a place in the line, in the index alone.
func DueAt(now float64, place int) Query {
	return Query{
		Filter: op("due_at", op("$lte", now)), Fields: bson.D{e("_id", 0), e("due_at", 1)}, Sort: ascending("due_at"), Skip: place, Limit: 1,
	}
}

// TakeRead is a claim of executions whose pending entries were all read. It takes those that still have
// exactly these. As a classic update that changes no index it costs half of Take.
func (r *Rules) TakeRead(read *EntrySet, now, until float64, token string) (filter, update bson.D) {
	filter = append(AnyID(read.IDs()), e("lease", nil), e("due_at", op("$lte", now)))
	return append(filter, r.pendingIs("$eq", read)...), op("$set", op("lease", bson.D{e("token", token), e("until", until), e("attempts", 1)}))
}

// Take is the update of any claim: a lease where something is owed by now, else a due_at that is
// true. It checks the type of what it reads, because one damaged document would fail the batch.
func (r *Rules) Take(now, until float64, token string, size LeaseSize) bson.A {
	tried := and(isTried("$$head"), isNumber("$lease.attempts"))
	lease := let("head", r.head(), bson.D{
		e("token", literal(token)), e("until", until),
		e("attempts", cond(tried, op("$add", bson.A{"$lease.attempts", 1}), 1)), e("head", "$$head"),
		e("since", cond(tried, "$lease.since", remove)), e("deaths", cond(tried, deaths, remove)),
		e("stuck", cond(tried, stuckSince(now), remove)), e("cause", cond(tried, "$lease.cause", remove)),
	})
	owes, due := compare("$due_at", "$ne", nil), compare("$due_at", "$lte", now)
	last := findStuck
	if size != FullLease {
		last = shrink(size)
	}
	return bson.A{
		op("$set", op("due_at", r.owed(now))),
		op("$set", bson.D{ // in a second step, because $set merges a document into the one that stands there
			e("lease", cond(and(owes, due), lease, orElse("$lease", remove))),
			e("due_at", cond(owes, cond(due, until, "$due_at"), remove)),
		}),
		last,
	}
}

// deaths counts the holders in a row that died, or lost the lease. One that handed over has taken its
// token away, and one that stored an error the count too.
var deaths = cond(isA("$lease.token", "string"),
	op("$add", bson.A{cond(isNumber("$lease.deaths"), "$lease.deaths", 0), 1}), "$lease.deaths")

// head names the first entry in the order of delivery, whose attempts a lease counts: an event or a
// child by its number, a timer by its time and its key.
func (r *Rules) head() any {
	head := any(let("timer", firstTimer, timerNamed("$$timer.v", orElse("$$timer.k", ""))))
	for _, kind := range Numbered { // children come before events, so they are asked last
		if path := "$" + kind.Field(); r.Relayed.Has(kind) {
			some := and(op("$isArray", path), compare(path, "$ne", bson.A{}))
			head = cond(some, named(kind, op("$arrayElemAt", bson.A{path + ".seq", 0})), head)
		}
	}
	return head
}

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
func (r *Rules) Mend(now float64) bson.A { return bson.A{r.whenDue(now), findStuck} }

// WorkFields ships what Work reads, and some more: to compute on the server what a lease carries
// would take a sixth of the whole claim.
var WorkFields = rawbson.Must(append(bson.D{e("commits", 0)}, leasedFields...))

// leasedFields is WorkFields and the commit IDs.
var leasedFields = bson.D{
	e("data", 0), e("processed", 0), e("trace", 0), e("dead", 0),
	e("outbox", op("$slice", LeaseEntries+1)), e("spawns", op("$slice", LeaseEntries+1)),
}

// Work is what one lease carries of a document.
type Work struct {
	Spawns, Outbox []bson.RawValue
	Timers         []Armed // the due ones, the earliest first
	More           bool    // there is more than this
	NoTimers       bool    // none is armed
	Misfits        []Misfit
}

// Misfit is a value that no entry can be read from.
type Misfit struct {
	Damage
	Kind  Kind
	Whole bool          // it is the whole field: no array, or no document
	Name  string        // of a timer
	Value bson.RawValue // of an event or a child
}

// Work reads what there is to deliver by now, in the order of delivery: no event before all
// children, so that a child exists before the event for it, and no timer before all events.
func (r *Rules) Work(doc bson.Raw, now float64) (w Work) {
	for _, of := range []struct {
		kind Kind
		to   *[]bson.RawValue
	}{{Spawns, &w.Spawns}, {Outbox, &w.Outbox}} {
		if !r.Relayed.Has(of.kind) || w.More {
			continue
		}
		read := Read("", doc)
		values := read.Values(of.kind.Field())
		if read.Damage != nil {
			w.Misfits = append(w.Misfits, Misfit{Damage: *read.Damage, Kind: of.kind, Whole: true})
		}
		w.More = len(values) > LeaseEntries
		*of.to = values[:min(len(values), LeaseEntries)]
	}
	timers := doc.Lookup("timers")
	armed, ok := timers.DocumentOK()
	w.NoTimers = ok && len(armed) == len(rawbson.Empty)
	if r.Relayed.Has(Timers) && !w.More && !rawbson.Missing(timers) {
		w.dueTimers(timers, now)
		for i, t := range w.Timers {
			w.Timers[i].Carried = carriedTo(doc.Lookup("timers_carried"), t.Field, t.At)
		}
	}
	return w
}

// dueTimers reads the timers. Of those that are no time it takes one, as the next claim will.
func (w *Work) dueTimers(timers bson.RawValue, now float64) {
	armed, ok := timers.DocumentOK()
	if !ok {
		damage := Damage{"timers", "is " + rawbson.TypeName(timers) + ", not a document"}
		w.Misfits = append(w.Misfits, Misfit{Damage: damage, Kind: Timers, Whole: true})
		return
	}
	read, wrong := Read("", nil), ""
	for e := range rawbson.Elements(armed) {
		switch at, ok := read.timer(e.Key(), e.Value()); {
		case ok && at <= now:
			w.Timers = append(w.Timers, Armed{Field: e.Key(), At: at})
		case !ok && wrong == "":
			wrong = e.Key()
		}
	}
	if read.Damage != nil {
		w.Misfits = append(w.Misfits, Misfit{Damage: *read.Damage, Kind: Timers, Name: wrong})
	}
	slices.SortFunc(w.Timers, func(a, b Armed) int { return cmp.Or(cmp.Compare(a.At, b.At), cmp.Compare(a.Field, b.Field)) })
	w.Timers = w.Timers[:min(len(w.Timers), LeaseEntries)]
	const mentions = 8 // of a path in the update that ends the lease, which must fit one command
	if runs := batch.Split(w.Timers, func(t Armed) int { return mentions * len(t.Field) }); len(runs) > 1 {
		w.Timers, w.More = runs[0], true
	}
}
