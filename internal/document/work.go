package document

import (
	"cmp"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
)

const (
	// LeaseEntries is how many entries of each kind one lease carries at most.
	LeaseEntries = 100
	// QuickEntries is up to how many entries an update is worth a filter that names them all.
	QuickEntries = 20
)

// workFields ships what Work reads, with the first n events and spawns.
func workFields(n any) bson.D {
	fields := bson.D{e("version", 1), e("definition_id", 1), e("due_at", 1), e("lease", 1), e("timers", 1), e("timers_carried", 1)}
	for _, kind := range Numbered {
		path := "$" + kind.Field()
		fields = append(fields, e(kind.Field(), cond(op("$isArray", path), op("$slice", bson.A{path, n}), path)))
	}
	return fields
}

// candidateFields ships enough to claim an execution by TakeRead, or else to tell whether anything is pending.
var candidateFields = rawbson.Must(workFields(cond("$lease", 1, QuickEntries+1)))

// ShallowEntries is how many events and spawns shallowFields ships.
const ShallowEntries = 2

// shallowFields is candidateFields for executions with one entry, and cheaper because it computes nothing.
var shallowFields = rawbson.Must(bson.D{
	e("version", 1), e("definition_id", 1), e("due_at", 1), e("lease", 1), e("timers", 1), e("timers_carried", 1),
	e("outbox", op("$slice", ShallowEntries)), e("spawns", op("$slice", ShallowEntries)),
})

// LeasedFields ships what a lease carries, whether that leaves out events or spawns, and the commit IDs.
var LeasedFields = func() bson.Raw {
	n := cond(and(isA("$lease.carry", "int"), compare("$lease.carry", "$gt", 0)), op("$min", bson.A{"$lease.carry", LeaseEntries}), LeaseEntries)
	fields := append(workFields(n), e("commits", 1), e("claimed", literal(true)))
	for _, kind := range Numbered {
		fields = append(fields, e(truncated[kind], compare(op("$size", orEmptyArray("$"+kind.Field())), "$gt", n)))
	}
	return rawbson.Must(fields)
}()

var truncated = [...]string{Outbox: "more_outbox", Spawns: "more_spawns"}

// Work is what one lease carries of a document.
type Work struct {
	Spawns, Outbox []bson.RawValue
	Timers         []Armed // the due ones, the earliest first
	More           bool    // there is more than this
	NoTimers       bool    // none is armed
	Misfits        []Misfit
	Split          bool  // the lease keeps the state of an entry that it does not carry
	Passed         *Work // the events and spawns that its timer passes; nil: it passes none
}

// Misfit is a value that no entry can be read from.
type Misfit struct {
	Damage
	Kind  Kind
	Whole bool          // it is the whole field: no array, or no document
	Name  string        // of a timer
	Value bson.RawValue // of an event or a child
}

// Pending reads what is pending by now, ignoring backoffs, in the order of delivery: no event before all
// children, so that a child exists before the event for it, and no timer before all events.
func (r *Rules) Pending(doc bson.Raw, now float64) (w Work) {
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
		w.More, _ = doc.Lookup(truncated[of.kind]).BooleanOK()
		w.More = w.More || len(values) > LeaseEntries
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
	if runs := mongox.SplitBatches(w.Timers, func(t Armed) int { return mentions * len(t.Field) }); len(runs) > 1 {
		w.Timers, w.More = runs[0], true
	}
}
