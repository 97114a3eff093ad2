package document

import (
	"cmp"
	"encoding/json"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Row holds the header fields and times that a listing shows for an execution.
type Row struct {
	Promoted
	Updated, Finished *float64 // nil if unknown
}

// RowFields projects the fields that Reader.Row reads. It includes the snapshot only for documents written by
// harel.
var RowFields = bson.D{
	e("version", 1), e("definition_id", 1), e("parent_id", 1), e("status", 1), e("outcome", 1), e("active_path", 1),
	e("labels", 1), e("updated_at", 1), e("finished_at", 1), e("data", cond(isNull("$status"), "$data", remove)),
}

// Row decodes the top-level header fields or, if harel wrote the document, its JSON snapshot.
func (r *Reader) Row() Row {
	if !rawbson.Missing(r.Field("status")) {
		return Row{Promoted: r.Promoted(), Updated: r.secondsOrNil("updated_at"), Finished: r.secondsOrNil("finished_at")}
	}
	definition := r.Text("definition_id")
	data, isJSON := r.Snapshot()
	if r.Damage != nil || !isJSON { // a binary snapshot cannot be decoded without its codec
		return Row{Promoted: Promoted{DefinitionID: definition}}
	}
	row, err := RowOf(data)
	if err != nil {
		r.Damaged("data", "is not a valid JSON snapshot: "+err.Error())
	}
	row.DefinitionID = cmp.Or(row.DefinitionID, definition)
	return row
}

func (r *Reader) secondsOrNil(field string) *float64 {
	if at, ok := r.Seconds(field); ok {
		return &at
	}
	return nil
}

// RowOf extracts the header fields and times from a JSON snapshot written by harel.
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
