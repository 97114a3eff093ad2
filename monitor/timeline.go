package monitor

import (
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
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
	s := timelineStep{At: r.newTimeView(committed)}
	var nested bson.D
	elements, _ := raw.Elements() // malformed elements are not shown
	for _, e := range elements {
		name, value := e.Key(), e.Value()
		switch at := parseStepTime(name, value); {
		case name == "index":
			s.Index = formatScalar(value)
		case !at.IsZero() && !s.At.IsSet():
			s.At = r.newTimeView(at)
		case !at.IsZero() && at.Sub(committed).Abs() < time.Second: // it would only repeat the time of the commit
		case !at.IsZero():
			s.Fields = append(s.Fields, namedValue{name, r.newTimeView(at).Exact()})
		case isEmptyValue(value):
		case isDocumentOrArray(value):
			nested = append(nested, bson.E{Key: name, Value: value})
		default:
			s.Fields = append(s.Fields, namedValue{escapeAndTruncateLine(name), escapeAndTruncateLine(formatScalar(value))})
		}
	}
	if m.opts.Payload != nil {
		s.Fields, s.Nested = nil, m.newPayloadView(Payload{Step, inspection.Summary.ID, inspection.Summary.DefinitionID, toExtendedJSON(raw)}, maxShownEntryStepOrHeaderBytes)
	} else if len(nested) > 0 {
		doc, _ := bson.Marshal(nested) // cannot fail: the values were just parsed
		s.Nested = m.newPayloadView(Payload{Step, inspection.Summary.ID, inspection.Summary.DefinitionID, toExtendedJSON(doc)}, maxShownEntryStepOrHeaderBytes)
	}
	return s
}

// parseStepTime returns the time in a field of a history step, or the zero time if the field is not a
// timestamp. A timestamp has a name such as "time" or "ts", and holds a BSON date or Unix seconds.
func parseStepTime(name string, v bson.RawValue) time.Time {
	if !slices.Contains([]string{"timestamp", "time", "at", "ts"}, strings.ToLower(name)) {
		return time.Time{}
	}
	if t, ok := v.TimeOK(); ok {
		return t
	}
	// The Python library harel stores timestamps as Unix seconds.
	const minSeconds, maxSeconds = 1e9, 1e11 // accepts seconds from 2001 on, and rejects milliseconds
	seconds, ok := v.AsFloat64OK()
	if !ok || seconds < minSeconds || seconds > maxSeconds {
		return time.Time{}
	}
	whole, part := math.Modf(seconds)
	return time.Unix(int64(whole), int64(part*1e9)).UTC()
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
