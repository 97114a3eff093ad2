package document

import (
	"cmp"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
)

const (
	// MaxLeaseEntries limits the events, the spawns and the timers in one lease, each counted separately.
	MaxLeaseEntries = 100
	// MaxFastPathEntries is the maximum number of events and spawns that are claimed or acked with a plain update. Such an update
	// lists every entry in its filter, so for more entries a pipeline update is cheaper.
	MaxFastPathEntries = 20
	// MaxFastPathTimerBytes is the maximum size of the timers field for a plain update, whose filter repeats that whole field.
	MaxFastPathTimerBytes = 1 << 10
)

// claimCommonFields are the fields that a claim reads, other than the arrays of events and spawns.
var claimCommonFields = bson.D{
	e("version", 1), e("commits", 1), e("definition_id", 1), e("due_at", 1), e("dead_at", 1), e("paused_at", 1), e("lease", 1),
	e("timers", 1), e("timers_carried", 1),
}

// pendingEntriesProjection selects an execution's lease, timers, and first maxEntries events and spawns.
func pendingEntriesProjection(maxEntries any) bson.D {
	fields := slices.Clone(claimCommonFields)
	for _, kind := range SequencedKinds {
		path := "$" + kind.Field()
		fields = append(fields, e(kind.Field(), cond(op("$isArray", path), op("$slice", bson.A{path, maxEntries}), path)))
	}
	return fields
}

// claimCandidateProjection fetches an execution's pending events and spawns before it is claimed. It fetches one more than
// MaxFastPathEntries of each, to detect that the limit is exceeded.
//
// If the document already has a lease field, FastClaim does not apply, and the slower claim reads the entries again. For such a
// document, the projection fetches only the first event and spawn, which is enough to show what is pending.
var claimCandidateProjection = rawbson.MustMarshal(pendingEntriesProjection(cond("$lease", 1, MaxFastPathEntries+1)))

// LeasedFields is the projection for reading an execution and its entries after it has been claimed.
var LeasedFields = func() bson.Raw {
	n := cond(and(hasType("$lease.carry", "int"), compare("$lease.carry", "$gt", 0)), op("$min", bson.A{"$lease.carry", MaxLeaseEntries}), MaxLeaseEntries)
	fields := append(pendingEntriesProjection(n), e("claimed", literal(true)))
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
	AllTimersDue   bool          // Timers is not empty, and holds every stored timer
	Observed       Observed
	Malformed      []MalformedEntry
	Split          bool  // the lease covers only events or only timers, because a failure gave them different retry times
	Passed         *Work // events and spawns that a due timer overtakes while they wait for a retry; usually nil
}

// MalformedEntry is a stored value that cannot be decoded as an entry.
type MalformedEntry struct {
	Damage
	Kind       Kind
	WholeField bool          // the containing array or subdocument itself has the wrong type
	Name       string        // stored name of a malformed timer
	Value      bson.RawValue // value of a malformed event or spawn
}

// ReadPending returns an execution's due spawns, events and timers, even those that await a retry. They must
// be delivered in that order, so that a child exists before it gets an event. At most MaxLeaseEntries of each
// kind are returned. If any entries of one kind are left out, the later kinds are left out entirely.
func (r *Rules) ReadPending(doc bson.Raw, now float64) (w Work) {
	read := Read("", doc)
	w.Observed = observe(read)
	for _, target := range []struct {
		kind Kind
		to   *[]bson.RawValue
	}{{Spawns, &w.Spawns}, {Outbox, &w.Outbox}} {
		if !r.Relayed.Has(target.kind) || w.More {
			continue
		}
		read.Damage = nil
		values := read.Values(target.kind.Field())
		if read.Damage != nil {
			w.Malformed = append(w.Malformed, MalformedEntry{Damage: *read.Damage, Kind: target.kind, WholeField: true})
		}
		w.More, _ = read.Field(hasMoreEntriesFieldByKind[target.kind]).BooleanOK()
		w.More = w.More || len(values) > MaxLeaseEntries
		*target.to = values[:min(len(values), MaxLeaseEntries)]
	}
	timers := read.Field("timers")
	armed, ok := timers.DocumentOK()
	w.NoTimers = ok && len(armed) == len(rawbson.Empty)
	if r.Relayed.Has(Timers) && !w.More && !rawbson.IsMissing(timers) {
		w.readDueTimers(timers, now)
		for i, t := range w.Timers {
			w.Timers[i].Carried = readTimerMetadata(rawbson.Field(read.Field("timers_carried"), t.Field), t.At)
		}
	}
	return w
}

// readDueTimers adds the due timers to w, and at most one malformed timer.
func (w *Work) readDueTimers(timers bson.RawValue, now float64) {
	armed, ok := timers.DocumentOK()
	if !ok {
		damage := Damage{"timers", "is " + rawbson.TypeName(timers) + ", not a document"}
		w.Malformed = append(w.Malformed, MalformedEntry{Damage: damage, Kind: Timers, WholeField: true})
		return
	}
	read := Read("", nil)
	malformed := ""
	stored := 0
	for e := range rawbson.Elements(armed) {
		stored++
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
	if len(w.Timers) > 0 && len(armed) <= MaxFastPathTimerBytes {
		w.Observed.Timers = slices.Clone(armed)
		w.AllTimersDue = len(w.Timers) == stored
	}
	// Keep only as many timers as one MongoDB command can ack.
	if batches := mongox.SplitBatches(w.Timers, func(t StoredTimer) int { return timerSizeInUpdate(t.Field) }); len(batches) > 1 {
		w.Timers = batches[0]
		w.More = true
	}
}
