package monitor

import (
	"strconv"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// timelineStep is the template data for one step of an execution's history. A step is a document whose fields
// the application chooses.
type timelineStep struct {
	At     timeView // when the step was committed, or else the step's own timestamp; unset if neither is known
	Index  string
	Fields []namedValue
	// Nested holds the step's fields whose values are documents or arrays. If Options.Payload is set, Nested
	// holds all fields instead, so that Options.Payload can redact any of them.
	Nested payloadView
}

type namedValue struct{ Name, Value string }

// timelineSteps returns the latest steps of an execution's history, newest first, and how many it omitted.
func (m *monitor) timelineSteps(r *pageRequest, inspection *mongostore.Inspection) (steps []timelineStep, more int) {
	more = max(len(inspection.Trace)-rowsPerPage, 0)
	for i := len(inspection.Trace) - 1; i >= more; i-- {
		steps = append(steps, m.newTimelineStep(r, inspection, inspection.Trace[i], inspection.TraceTimes[i]))
	}
	return steps, more
}

func (m *monitor) newTimelineStep(r *pageRequest, inspection *mongostore.Inspection, raw bson.Raw, committed time.Time) timelineStep {
	var nested bson.D
	elements, _ := raw.Elements() // malformed elements are not shown
	timeIndex := -1
	stepTime := committed
	if committed.IsZero() {
		timeIndex, stepTime = admin.FindStepTime(elements)
	}
	s := timelineStep{At: r.newTimeView(stepTime)}
	for i, e := range elements {
		name := e.Key()
		value := e.Value()
		switch at := admin.ParseStepTime(e); {
		case name == "index":
			s.Index = formatScalar(value)
		case i == timeIndex && !at.IsZero(): // this field is the step's time, which At already shows
		case !at.IsZero() && at.Sub(committed).Abs() < time.Second: // omit a timestamp that only repeats the commit time in At
		case !at.IsZero(): // show any other timestamp under its field's name
			s.Fields = append(s.Fields, namedValue{name, r.newTimeView(at).Exact()})
		case isEmptyValue(value):
		case isDocumentOrArray(value):
			nested = append(nested, bson.E{Key: name, Value: value})
		default:
			s.Fields = append(s.Fields, namedValue{escapeAndTruncateLine(name), escapeAndTruncateLine(formatScalar(value))})
		}
	}
	if m.opts.Payload != nil {
		s.Fields = nil
		payload := Payload{Step, inspection.Summary.ID, inspection.Summary.DefinitionID, toExtendedJSON(raw)}
		s.Nested = m.newPayloadView(payload, maxShownEntryStepOrHeaderBytes)
	} else if len(nested) > 0 {
		doc, _ := bson.Marshal(nested) // cannot fail: the values were just parsed
		s.Nested = m.newPayloadView(Payload{Step, inspection.Summary.ID, inspection.Summary.DefinitionID, toExtendedJSON(doc)}, maxShownEntryStepOrHeaderBytes)
	}
	return s
}

func isDocumentOrArray(v bson.RawValue) bool {
	return v.Type == bson.TypeEmbeddedDocument || v.Type == bson.TypeArray
}

// isEmptyValue reports whether v is null, or an empty string, document or array.
func isEmptyValue(v bson.RawValue) bool {
	const emptyDocumentBytes = 5
	text, isText := v.StringValueOK()
	return v.Type == bson.TypeNull || isText && text == "" || isDocumentOrArray(v) && len(v.Value) == emptyDocumentBytes
}

func formatScalar(v bson.RawValue) string {
	if text, ok := v.StringValueOK(); ok {
		return text
	}
	if t, ok := v.TimeOK(); ok {
		return t.UTC().Format(time.RFC3339Nano)
	}
	if n, ok := v.AsInt64OK(); ok && v.Type != bson.TypeDouble {
		return strconv.FormatInt(n, 10)
	}
	if f, ok := v.DoubleOK(); ok {
		return strconv.FormatFloat(f, 'g', -1, 64)
	}
	return v.String()
}
