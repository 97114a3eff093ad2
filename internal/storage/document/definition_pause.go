package document

import (
	"cmp"
	"hash/crc32"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// The pauses of a queue's workflows are one document in its counters collection. A claim that finds a due run of a paused workflow parks
// it: it moves the run's due_at to the far future, so that later claims do not read the run again. Parking changes nothing else. Any write
// that recomputes due_at may therefore undo it, and the next claim parks the run again.

// PausesID is the _id of the document that lists the paused workflows.
const PausesID = "pauses"

// DefinitionPause is one element of that list.
type DefinitionPause struct {
	ID           string // tells this pause from an earlier or later one of the same workflow
	Name, Reason string
	Since        time.Time
	IsEnding     bool // the runs may continue, but some may still be parked
}

// DefinitionPauses returns the pauses in doc, which may be nil, sorted by name.
func DefinitionPauses(doc bson.Raw) (pauses []DefinitionPause) {
	for _, stored := range rawbson.ArrayValues(doc.Lookup("workflows")) {
		text := func(field string) string { return rawbson.String(rawbson.Field(stored, field)) }
		since, _ := ReadSeconds(rawbson.Field(stored, "since"))
		isEnding, _ := rawbson.Field(stored, "ending").BooleanOK()
		p := DefinitionPause{ID: text("id"), Name: text("name"), Reason: text("reason"), Since: Time(since), IsEnding: isEnding}
		pauses = append(pauses, p)
	}
	slices.SortFunc(pauses, func(a, b DefinitionPause) int { return cmp.Compare(a.Name, b.Name) })
	return pauses
}

// AddPause returns the update that stores p, unless its workflow has a pause that is not ending. It replaces one that is ending.
func AddPause(p DefinitionPause) bson.A {
	matching := func(condition bson.D) bson.D {
		return op("$filter", bson.D{e("input", ifNull("$workflows", bson.A{})), e("cond", condition)})
	}
	hasName := compare("$$this.name", "$eq", literal(p.Name))
	inForce := matching(and(hasName, not("$$this.ending")))
	added := literal(bson.A{bson.D{e("id", p.ID), e("name", p.Name), e("reason", p.Reason), e("since", Seconds(p.Since))}})
	replaced := op("$concatArrays", bson.A{matching(not(hasName)), added})
	return bson.A{op("$set", op("workflows", cond(compare(inForce, "$eq", bson.A{}), replaced, "$workflows")))}
}

// MarkPauseAsEnding returns the filter and update that let the runs of a workflow continue.
func MarkPauseAsEnding(name string) (filter, update bson.D) {
	return append(ByID(PausesID), e("workflows.name", name)), op("$set", op("workflows.$.ending", true))
}

// RemovePause returns the update that removes the pause with the given ID.
func RemovePause(id string) bson.D { return op("$pull", op("workflows", op("id", id))) }

const (
	parkedTimes = 1 << 16
	// MinParkedDueAt is the lowest due_at of a parked run.
	MinParkedDueAt = PausedDueAt - parkedTimes
)

// parkedDueAt returns the due_at of a workflow's parked runs, which is shortly before PausedDueAt. It depends on the name, so that the
// due_at index finds those runs without reading the parked runs of other workflows.
func parkedDueAt(name string) float64 {
	return PausedDueAt - 1 - float64(crc32.ChecksumIEEE([]byte(name))%parkedTimes)
}

// DueRun is a run as a claim has read it.
type DueRun struct {
	ID    string
	DueAt bson.RawValue
}

// Park returns the filter and update that park the given runs of a workflow. The filter skips a run whose due_at has changed; see Fence.
func Park(name string, runs []DueRun) (filter, update bson.D) {
	var ids []string
	var dueTimes bson.A
	for _, run := range runs {
		ids = append(ids, run.ID)
		dueTimes = append(dueTimes, run.DueAt)
	}
	return append(AnyID(ids), e("definition_id", name), e("due_at", op("$in", dueTimes))), SetDueAt(parkedDueAt(name))
}

// RunSweep changes each run that matches Filter.
type RunSweep struct{ Filter, Update bson.D }

// Query returns the query for the IDs of those runs.
func (s RunSweep) Query() Query {
	return Query{Filter: s.Filter, Fields: OnlyID, Hint: ascendingSort("due_at")}
}

// Of returns the filter for those results of Query that still match.
func (s RunSweep) Of(found []bson.Raw) bson.D {
	var ids []bson.RawValue
	for _, doc := range found {
		ids = append(ids, doc.Lookup("_id"))
	}
	return append(AnyRawID(ids), s.Filter...)
}

// maxClockLeadSeconds is how far an engine's clock may be ahead of that of the process that ends a pause.
const maxClockLeadSeconds = 60

// Fence makes the workflow's due runs due a millisecond earlier. A claim that has read one of them before the end of the pause then cannot
// park it afterwards.
func Fence(name string, now float64) RunSweep {
	return RunSweep{bson.D{e("due_at", op("$lte", now+maxClockLeadSeconds)), e("definition_id", name)}, op("$inc", op("due_at", -0.001))}
}

// Unpark makes the workflow's parked runs due. The index returns runs with equal times in the order of their insertion.
func Unpark(name string, now float64) RunSweep {
	return RunSweep{bson.D{e("due_at", parkedDueAt(name)), e("definition_id", name)}, SetDueAt(now)}
}
