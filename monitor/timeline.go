package monitor

import (
	"math"
	"strconv"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// timelineStep is the template data for one step of an execution's history. A step is a document whose fields
// the application chooses.
type timelineStep struct {
	At     timeView // when the step was committed; unset if that is not stored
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
	s := timelineStep{At: r.newTimeView(committed)}
	for _, e := range elements {
		name := e.Key()
		value := e.Value()
		switch {
		case name == "index":
			s.Index = formatScalar(value)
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
		if size := math.Abs(f); size >= 1 && size < 1e21 { // an exponent makes an amount or a Unix time hard to read
			return strconv.FormatFloat(f, 'f', -1, 64)
		}
		return strconv.FormatFloat(f, 'g', -1, 64)
	}
	return v.String()
}
