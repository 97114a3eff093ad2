package document

import (
	"cmp"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
)

const (
	// MaxLeaseEntries is the maximum number of entries of each kind in one lease.
	MaxLeaseEntries = 100
	// MaxFastPathEntries is the most entries that FastClaim and AckAll handle. Their filters list every
	// entry, so with more entries the general pipeline updates are cheaper.
	MaxFastPathEntries = 20
)

// pendingEntriesProjection selects the fields that ReadWork reads, with maxEntries events and spawns at most.
func pendingEntriesProjection(maxEntries any) bson.D {
	fields := bson.D{e("version", 1), e("definition_id", 1), e("due_at", 1), e("lease", 1), e("timers", 1), e("timers_carried", 1)}
	for _, kind := range SequencedKinds {
		path := "$" + kind.Field()
		fields = append(fields, e(kind.Field(), cond(op("$isArray", path), op("$slice", bson.A{path, maxEntries}), path)))
	}
	return fields
}

// claimCandidateProjection fetches pending entries before a claim. It fetches one more than FastClaim
// accepts, to detect that there are too many. If the document has a lease field, FastClaim cannot be used, so
// one event and one spawn are enough to show whether anything is pending.
var claimCandidateProjection = rawbson.MustMarshal(pendingEntriesProjection(cond("$lease", 1, MaxFastPathEntries+1)))

// ShallowEntries is how many events, and how many spawns, cheapClaimCandidateProjection fetches.
const ShallowEntries = 2

// cheapClaimCandidateProjection is like claimCandidateProjection, but faster because it has no expressions.
// It fetches very few entries, so it suits only executions with a single pending entry.
var cheapClaimCandidateProjection = rawbson.MustMarshal(bson.D{
	e("version", 1), e("definition_id", 1), e("due_at", 1), e("lease", 1), e("timers", 1), e("timers_carried", 1),
	e("outbox", op("$slice", ShallowEntries)), e("spawns", op("$slice", ShallowEntries)),
})

// LeasedFields projects the leased entries, the commit IDs, and whether more events or spawns are pending.
var LeasedFields = func() bson.Raw {
	n := cond(and(hasType("$lease.carry", "int"), compare("$lease.carry", "$gt", 0)), op("$min", bson.A{"$lease.carry", MaxLeaseEntries}), MaxLeaseEntries)
	fields := append(pendingEntriesProjection(n), e("commits", 1), e("claimed", literal(true)))
	for _, kind := range SequencedKinds {
		fields = append(fields, e(hasMoreEntriesFieldByKind[kind], compare(op("$size", orEmptyArray("$"+kind.Field())), "$gt", n)))
	}
	return rawbson.MustMarshal(fields)
}()

var hasMoreEntriesFieldByKind = [...]string{Outbox: "more_outbox", Spawns: "more_spawns"}

// Work holds the entries that one lease covers.
type Work struct {
	Spawns, Outbox []bson.RawValue
	Timers         []StoredTimer // due timers, earliest first
	More           bool          // further entries may be pending
	NoTimers       bool          // the document has no timers, due or not
	Malformed      []MalformedEntry
	Split          bool  // only the events or only the timers are included, because they are retried separately
	Passed         *Work // events and spawns that wait for a retry while this Work's timer is delivered; otherwise nil
}

// MalformedEntry is a stored value that cannot be decoded as an entry.
type MalformedEntry struct {
	Damage
	Kind       Kind
	WholeField bool          // the containing array or subdocument itself has the wrong type
	Name       string        // stored name of a malformed timer
	Value      bson.RawValue // value of a malformed event or spawn
}

// ReadPending returns the entries that are due at now, ignoring backoffs. Delivery order is spawns, events,
// timers, so that a child exists before any event for it. If not all entries of one kind fit in a lease, the
// later kinds are omitted.
func (r *Rules) ReadPending(doc bson.Raw, now float64) (w Work) {
	for _, target := range []struct {
		kind Kind
		to   *[]bson.RawValue
	}{{Spawns, &w.Spawns}, {Outbox, &w.Outbox}} {
		if !r.Relayed.Has(target.kind) || w.More {
			continue
		}
		read := Read("", doc)
		values := read.Values(target.kind.Field())
		if read.Damage != nil {
			w.Malformed = append(w.Malformed, MalformedEntry{Damage: *read.Damage, Kind: target.kind, WholeField: true})
		}
		w.More, _ = doc.Lookup(hasMoreEntriesFieldByKind[target.kind]).BooleanOK()
		w.More = w.More || len(values) > MaxLeaseEntries
		*target.to = values[:min(len(values), MaxLeaseEntries)]
	}
	timers := doc.Lookup("timers")
	armed, ok := timers.DocumentOK()
	w.NoTimers = ok && len(armed) == len(rawbson.Empty)
	if r.Relayed.Has(Timers) && !w.More && !rawbson.IsMissing(timers) {
		w.readDueTimers(timers, now)
		for i, t := range w.Timers {
			w.Timers[i].Carried = readTimerMetadata(doc.Lookup("timers_carried"), t.Field, t.At)
		}
	}
	return w
}

// readDueTimers adds the due timers to w. It also adds the first malformed timer; later claims find any
// others.
func (w *Work) readDueTimers(timers bson.RawValue, now float64) {
	armed, ok := timers.DocumentOK()
	if !ok {
		damage := Damage{"timers", "is " + rawbson.TypeName(timers) + ", not a document"}
		w.Malformed = append(w.Malformed, MalformedEntry{Damage: damage, Kind: Timers, WholeField: true})
		return
	}
	read, malformed := Read("", nil), ""
	for e := range rawbson.Elements(armed) {
		switch at, ok := read.readTimerTime(e.Key(), e.Value()); {
		case ok && at <= now:
			w.Timers = append(w.Timers, StoredTimer{Field: e.Key(), At: at})
		case !ok && malformed == "":
			malformed = e.Key()
		}
	}
	if read.Damage != nil {
		w.Malformed = append(w.Malformed, MalformedEntry{Damage: *read.Damage, Kind: Timers, Name: malformed})
	}
	slices.SortFunc(w.Timers, func(a, b StoredTimer) int { return cmp.Or(cmp.Compare(a.At, b.At), cmp.Compare(a.Field, b.Field)) })
	w.Timers = w.Timers[:min(len(w.Timers), MaxLeaseEntries)]
	const copiesPerName = 8 // how often a timer's name appears in the FinishLease update, which must fit in one command
	if batches := mongox.SplitBatches(w.Timers, func(t StoredTimer) int { return copiesPerName * len(t.Field) }); len(batches) > 1 {
		w.Timers, w.More = batches[0], true
	}
}
