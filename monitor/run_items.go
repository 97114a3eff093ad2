package monitor

import (
	"encoding/json"

	"github.com/execstore/mongostore/flow"
)

// itemRow is an item of a run's stream.
type itemRow struct {
	flow.Item
	Value payloadView
}

// maxShownItemBytes is small, because a page has up to 100 items.
const maxShownItemBytes = 1 << 10

func (m *monitor) newItemRows(run *executionPage, items []flow.Item) (rows []itemRow) {
	for _, item := range items {
		row := itemRow{Item: item}
		var value json.RawMessage
		if !m.runs.hasCustomCodec && item.Decode(&value) == nil { // as in newStepRow
			row.Value = m.newPayloadView(Payload{Step, run.ID, run.Summary.DefinitionID, value}, maxShownItemBytes)
		}
		rows = append(rows, row)
	}
	return rows
}
