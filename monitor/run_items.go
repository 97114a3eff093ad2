package monitor

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// streamView is the template data for the latest items of a run's stream.
type streamView struct {
	Rows        []*itemRow
	HasEarlier  bool
	HidesValues bool // the store has a custom codec, so the rows have no values; see describedItems
}

// itemRow is a row of a run's stream. It holds either one item, or the joined text of consecutive items from one attempt of a step.
type itemRow struct {
	Step        string
	First, Last int64 // the stream positions of the row's first and last item
	IsDiscarded bool
	IsText      bool
	Value       payloadView

	attempt int64
	field   string // see textOfItem
	pieces  []string
	singles []*itemRow // one row for each item; nil if Options.Payload has changed the joined text
	isPiece bool       // the row can be joined: its stored value is text, empty or hidden
}

const (
	maxShownItemBytes = 1 << 10
	maxShownTextBytes = 64 << 10
)

// textFields are the JSON field names under which a stream item usually carries a piece of text. Items with other fields are not joined,
// because values such as URLs would become unreadable.
var textFields = []string{"text", "delta", "content", "token", "chunk"}

// textOfItem returns the text of a stream item that is a JSON string, or an object whose only field is one of textFields. field is the name
// of that field, or empty for a string. ok is false for any other item.
func textOfItem(value []byte) (text, field string, ok bool) {
	var decoded any
	_ = json.Unmarshal(value, &decoded) // invalid JSON leaves decoded nil, so ok is false
	if object, _ := decoded.(map[string]any); len(object) == 1 {
		for name, member := range object {
			if slices.Contains(textFields, strings.ToLower(name)) {
				field = name
				decoded = member
			}
		}
	}
	text, ok = decoded.(string)
	return text, field, ok
}

// describedItems converts stream items for newStreamView. With a custom codec, it leaves their values empty, because the codec might
// decrypt data that the page should not reveal.
func (m *monitor) describedItems(described []flow.Item) (items []runlog.Item) {
	for _, item := range described {
		var value json.RawMessage
		if !m.runs.hasCustomCodec {
			_ = item.Decode(&value) // fails if there is no value
		}
		items = append(items, runlog.Item{
			Position: item.Position, Attempt: item.Attempt, Step: item.Step, Discard: item.Discard, Data: runformat.Payload{JSON: string(value)},
		})
	}
	return items
}

// newStreamView formats stream items, and joins consecutive pieces of text if joinsText is true. A secret may span several items, so
// Options.Payload receives each item and then also the joined text. If Options.Payload changes the joined text, that text stays joined even
// if joinsText is false, because the single items would reveal the secret.
func (m *monitor) newStreamView(run *executionPage, items []runlog.Item, joinsText bool) streamView {
	format := func(data []byte) string {
		return m.formatPayload(Payload{Step, run.ID, run.Summary.DefinitionID, data})
	}
	view := streamView{HidesValues: m.runs.hasCustomCodec, HasEarlier: len(items) > 0 && items[0].Position > run.Stored.Stream.Start+1}
	base := run.Stored.Stream.Base()
	latest := map[int64]*itemRow{}
	isDiscarded := map[int64]bool{}
	for _, item := range items {
		if item.Discard {
			isDiscarded[item.Attempt] = true
			continue
		}
		number := item.Position - base
		row := &itemRow{Step: item.Step, First: number, Last: number, attempt: item.Attempt, isPiece: true}
		var formatted string
		if value := []byte(item.Data.JSON); !view.HidesValues && len(value) > 0 {
			_, _, row.isPiece = textOfItem(value)
			formatted = format(value)
		}
		single := *row
		single.setValue(formatted, false)
		row.setValue(formatted, row.isPiece)
		row.singles = []*itemRow{&single}
		if previous := latest[item.Attempt]; previous.isContinuedBy(row) {
			previous.Last = row.Last
			previous.pieces = append(previous.pieces, row.pieces...)
			previous.singles = append(previous.singles, &single)
			continue
		}
		view.Rows = append(view.Rows, row)
		latest[item.Attempt] = row
	}
	for _, row := range view.Rows {
		if len(row.pieces) > 1 {
			joined := strings.Join(row.pieces, "")
			row.setValue(format(row.joinedItem()), true)
			if !row.IsText || row.pieces[0] != joined {
				row.singles = nil // the single items would reveal the text that was redacted
			}
		}
	}
	if !joinsText {
		view.Rows = splitIntoItems(view.Rows)
	}
	for _, row := range view.Rows {
		row.IsDiscarded = isDiscarded[row.attempt]
		if row.IsText { // truncate the beginning, because new text arrives at the end
			text := row.pieces[0]
			omitted := len(truncateBytes(text, max(len(text)-maxShownTextBytes, 0)))
			row.Value = payloadView{text[omitted:], omitted}
		}
	}
	return view
}

func splitIntoItems(rows []*itemRow) (items []*itemRow) {
	for _, row := range rows {
		items = append(items, row.singles...)
		if row.singles == nil {
			items = append(items, row)
		}
	}
	slices.SortFunc(items, func(a, b *itemRow) int { return cmp.Compare(a.First, b.First) })
	return items
}

func (row *itemRow) setValue(formatted string, mayBeText bool) {
	if text, field, ok := textOfItem([]byte(formatted)); ok && mayBeText {
		row.IsText = true
		row.field = field
		row.pieces = []string{text}
		return
	}
	shown := truncateBytes(formatted, maxShownItemBytes)
	row.IsText = false
	row.Value = payloadView{shown, len(formatted) - len(shown)}
}

// isContinuedBy reports whether next can be joined to row, which may be nil. Two pieces of text can be joined if both are JSON strings, or
// both use the same field. Pieces are also joined if their values are hidden, or if Options.Payload has replaced both with the same notice.
// Otherwise the page would repeat that notice for every word.
func (row *itemRow) isContinuedBy(next *itemRow) bool {
	return row != nil && row.isPiece && next.isPiece && row.IsText == next.IsText && row.field == next.field && row.Value == next.Value
}

// joinedItem returns the row's joined text as JSON in the same form as its items, so that Options.Payload can treat it like one item.
func (row *itemRow) joinedItem() []byte {
	text := strings.Join(row.pieces, "")
	if row.field == "" {
		return marshalUnescaped(text)
	}
	return marshalUnescaped(map[string]string{row.field: text})
}
