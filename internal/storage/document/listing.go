package document

import (
	"cmp"
	"encoding/json"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Listing holds the criteria for listing executions. Zero fields do not filter.
type Listing struct {
	DefinitionID, ParentID, IDPrefix string
	Labels                           map[string]string
	Statuses                         []string
	RootsOnly, Paused                bool
	UpdatedBefore, FinishedBefore    time.Time
}

// Query returns a query for the next page: up to limit documents, in ID order, starting after the given ID.
// The server gets this order from indexes, except with Paused. Documents written by the Python library harel
// lack the fields to filter on and are returned anyway, so the caller must check results with Matches.
func (l Listing) Query(after string, limit int) Query {
	q := Query{Filter: l.pageFilter(after), Fields: RowFields, Sort: ascendingSort("_id"), Limit: limit}
	if l.Paused {
		q.Filter = append(q.Filter, e("due_at", op("$exists", true)), pausedFilter)
		q.Hint = ascendingSort("due_at")
	}
	return q
}

func (l Listing) pageFilter(afterID string) bson.D {
	filter := bson.D{e("_id", l.idRangeFilter(afterID))}
	if l.DefinitionID != "" {
		filter = append(filter, e("definition_id", l.DefinitionID))
	}
	if len(l.Labels) > 0 {
		filter = append(filter, e("labels", op("$all", EncodeLabels(l.Labels))))
	}
	filter = append(filter, excludeUncommittedFilter)
	if l.RootsOnly {
		filter = append(filter, e("parent_id", nil))
	}
	// Documents of the Python library harel have no status or parent_id field, so return them all for the caller to check. Recognize
	// them by the missing status. A filter on a missing parent_id would also match mongostore's own root executions, whose parent_id
	// is null.
	if l.ParentID != "" {
		byParent := bson.D{e("parent_id", l.ParentID)}
		return op("$or", bson.A{slices.Concat(filter, byParent, l.statusFilter(), l.updatedAndFinishedBeforeFilter()), slices.Concat(filter, missingStatusFilter)})
	}
	filter = append(filter, l.statusFilter(nil)...)
	if times := l.updatedAndFinishedBeforeFilter(); len(times) > 0 {
		filter = append(filter, e("$or", bson.A{missingStatusFilter, times}))
	}
	return filter
}

// excludeUncommittedFilter excludes documents that hold only trace steps and were never committed.
var excludeUncommittedFilter = e("$nor", bson.A{bson.D{e("version", nil), e("data", nil)}})

// missingStatusFilter matches documents without a top-level status, as the Python library harel writes them.
var missingStatusFilter = bson.D{e("status", nil)}

func (l Listing) statusFilter(extraStatuses ...any) bson.D {
	if len(l.Statuses) == 0 {
		return nil
	}
	for _, status := range l.Statuses {
		extraStatuses = append(extraStatuses, status)
	}
	return op("status", op("$in", extraStatuses))
}

func (l Listing) updatedAndFinishedBeforeFilter() (times bson.D) {
	if !l.UpdatedBefore.IsZero() {
		times = append(times, e("updated_at", op("$lt", Seconds(l.UpdatedBefore))))
	}
	if !l.FinishedBefore.IsZero() {
		times = append(times, e("finished_at", op("$lt", Seconds(l.FinishedBefore))))
	}
	return times
}

// idRangeFilter returns the _id condition for IDs that sort after afterID and begin with l.IDPrefix.
func (l Listing) idRangeFilter(afterID string) bson.D {
	bounds := op("$gte", l.IDPrefix)
	if l.IDPrefix == "" {
		bounds = op("$gt", "") // the empty string is not a valid ID
	}
	if afterID != "" && afterID >= l.IDPrefix {
		bounds = op("$gt", afterID)
	}
	if last := prefixUpperBound(l.IDPrefix); last != "" {
		bounds = append(bounds, e("$lt", last))
	}
	return append(bounds, stringTypeCondition)
}

// stringTypeCondition excludes documents whose _id is not a string. A range of strings is not enough, because it
// also matches values of the deprecated BSON type symbol.
var stringTypeCondition = e("$type", "string")

// prefixUpperBound returns the smallest string above all strings with the prefix, or "" if there is none. The
// server compares UTF-8 bytes, which is the same as comparing code points.
func prefixUpperBound(prefix string) string {
	runes := []rune(prefix)
	for i := len(runes) - 1; i >= 0; i-- {
		switch next := runes[i] + 1; {
		case next == 0xD800: // skip the surrogate range, which is invalid in UTF-8
			return string(append(runes[:i], 0xE000))
		case next <= 0x10FFFF:
			return string(append(runes[:i], next))
		}
	}
	return ""
}

// Matches reports whether row meets the listing's criteria. It is needed for rows decoded from a snapshot,
// because the server cannot filter on a snapshot's contents.
func (l Listing) Matches(row Row) bool {
	before := func(at *float64, limit time.Time) bool {
		return limit.IsZero() || at != nil && Time(*at).Before(limit)
	}
	return (l.Statuses == nil || slices.Contains(l.Statuses, row.Status)) &&
		(l.ParentID == "" || row.ParentID == l.ParentID) &&
		(!l.RootsOnly || row.ParentID == "") &&
		before(row.Updated, l.UpdatedBefore) && before(row.Finished, l.FinishedBefore)
}

// Row holds the status, times and other summary fields that a listing shows for an execution.
type Row struct {
	Promoted
	Updated, Finished *float64 // nil if unknown
}

// RowFields projects the fields that Reader.Row reads. It includes the snapshot only if there is no top-level
// status, as in documents written by the Python library harel.
var RowFields = bson.D{
	e("version", 1), e("definition_id", 1), e("parent_id", 1), e("status", 1), e("outcome", 1), e("active_path", 1),
	e("labels", 1), e("updated_at", 1), e("finished_at", 1), e("paused_at", 1), e("restored_at", 1),
	e("data", cond(isNullOrMissingExpr("$status"), "$data", removeField)),
}

// Row decodes the top-level summary fields or, if the document has none, takes them from its JSON snapshot.
func (r *Reader) Row() Row {
	if !rawbson.IsMissing(r.Field("status")) {
		return Row{Promoted: r.Promoted(), Updated: r.unixSecondsOrNil("updated_at"), Finished: r.unixSecondsOrNil("finished_at")}
	}
	definition := r.Text("definition_id")
	data, isJSON := r.Snapshot()
	if r.Damage != nil || !isJSON { // a binary snapshot cannot be decoded without its codec
		return Row{Promoted: Promoted{DefinitionID: definition}}
	}
	row, err := RowOf(data)
	if err != nil {
		r.SetDamage("data", "is not a valid JSON snapshot: "+err.Error())
	}
	row.DefinitionID = cmp.Or(row.DefinitionID, definition)
	return row
}

func (r *Reader) unixSecondsOrNil(field string) *float64 {
	if at, ok := r.Seconds(field); ok {
		return &at
	}
	return nil
}

// RowOf extracts the summary fields from a JSON snapshot written by the Python library harel.
func RowOf(snapshot []byte) (Row, error) {
	var s struct {
		DefinitionID string   `json:"definition_id"`
		ParentID     string   `json:"parent_id"`
		Status       string   `json:"status"`
		Outcome      string   `json:"outcome"`
		ActivePath   string   `json:"active_path"`
		UpdatedAt    *float64 `json:"updated_at"`
		FinishedAt   *float64 `json:"finished_at"`
	}
	if err := json.Unmarshal(snapshot, &s); err != nil {
		return Row{}, err
	}
	row := Row{Promoted: Promoted{s.DefinitionID, s.ParentID, s.Status, s.Outcome, s.ActivePath}, Updated: s.UpdatedAt, Finished: s.FinishedAt}
	for _, at := range []**float64{&row.Updated, &row.Finished} {
		if *at != nil && !FitsSeconds(**at) {
			*at = nil
		}
	}
	return row, nil
}
