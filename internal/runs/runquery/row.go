package runquery

import (
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// These are the values of the stored field run.kind. The field is absent in older runs.
const (
	KindTop      = "top"   // the run has no parent, or its parent is in another queue
	KindChild    = "child" // the run's parent is in the same queue
	KindSchedule = "schedule"
)

// Field is the field "run" of a run's document. It repeats parts of the JSON snapshot in BSON, so that the server can index them.
type Field struct {
	Kind      string
	StartedAt time.Time
	Failure   *Failure // nil unless the run is retrying
	Version   int64    // the version that the run has after the commit that stores this field
}

// Failure says why a run is retrying: a bug blocks the run, or a step keeps failing. If several steps are failing, Failure describes the
// one that has been failing longest.
type Failure struct {
	runformat.Failing
	Attempts int // the number of failed attempts, or 0 if an older run lacks that number
	Error    string
	RetryAt  time.Time // when the backoff ends; it may be in the past, and is zero if no time is stored
}

// IsBlocked reports whether a bug in the workflow, such as a panic, blocks the run. It is false for a failing step and for nil.
func (f *Failure) IsBlocked() bool { return f != nil && f.Call == runformat.BlockedCall }

// IsStuck reports whether the failure has lasted long enough to need an operator's attention. flow.Stats counts such a run as failing.
func (f *Failure) IsStuck(now time.Time) bool {
	return f != nil && !f.StuckAt.IsZero() && !f.StuckAt.After(now)
}

// stuckAtNever is a time in the far future that is stored instead of a zero StuckAt. A stored zero would sort runs that never count as
// stuck before those that are stuck.
const stuckAtNever = float64(1 << 40)

// Encode returns f as the BSON document that a commit stores.
func (f Field) Encode() document.RunField {
	start, dst := bsoncore.AppendDocumentStart(make([]byte, 0, 48))
	dst = bsoncore.AppendStringElement(dst, "kind", f.Kind)
	dst = bsoncore.AppendDoubleElement(dst, "started_at", document.Seconds(f.StartedAt))
	if x := f.Failure; x != nil {
		stuckAt := stuckAtNever
		if !x.StuckAt.IsZero() {
			stuckAt = document.Seconds(x.StuckAt)
		}
		dst = bsoncore.AppendDocumentElement(dst, "failing", rawbson.MustMarshal(bson.D{
			{Key: "call", Value: x.Call}, {Key: "since", Value: document.Seconds(x.Since)}, {Key: "stuck_at", Value: stuckAt},
			{Key: "attempts", Value: x.Attempts}, {Key: "error", Value: x.Error}, {Key: "retry_at", Value: document.Seconds(x.RetryAt)},
			{Key: "version", Value: f.Version},
		}))
	}
	return document.RunField(rawbson.EndDocument(dst, start))
}

// Row is a run in a listing. If its document is damaged, Summary has only ID and Err.
type Row struct {
	mongostore.Summary
	Kind           string
	StartedAt      time.Time // zero in older runs
	Failure        *Failure  // nil unless the run is retrying
	IsDeadLettered bool

	startedAtSeconds float64  // StartedAt exactly as stored; a cursor with a rounded time could skip or repeat runs
	storedLabels     []string // the labels as document.EncodeLabels encodes them, also if the run is damaged
	isInFailingIndex bool     // the run has run.failing.stuck_at, and so is in the index of failing runs
}

// IsFinished reports whether the run has ended.
func (r Row) IsFinished() bool { return runformat.IsFinished(r.Status) }

// IsSchedule reports whether this is the internal run that holds a schedule's state, as opposed to a run of a workflow.
func (r Row) IsSchedule() bool {
	return r.Kind == KindSchedule || runformat.IsSchedule(r.ID, r.DefinitionID)
}

// Difference returns the mismatch with the deployed code that blocks the run, or the zero value.
func (r Row) Difference() causes.Difference {
	if !r.Failure.IsBlocked() {
		return causes.Difference{}
	}
	return causes.ParseDifference(r.Failure.Error, r.ID)
}

var rowProjection = append(slices.Clip(document.RowFields), bson.E{Key: "run", Value: 1}, bson.E{Key: "dead_at", Value: 1})

func (q *Queue) decodeRow(doc bson.Raw) Row {
	field := doc.Lookup("run")
	r := Row{
		Summary: q.store.DecodeSummary(doc), Kind: rawbson.String(rawbson.Field(field, "kind")),
		StartedAt: decodeTime(rawbson.Field(field, "started_at")), IsDeadLettered: !rawbson.IsMissing(doc.Lookup("dead_at")),
	}
	r.startedAtSeconds, _ = rawbson.Field(field, "started_at").AsFloat64OK()
	r.storedLabels = decodeStrings(doc.Lookup("labels"))
	stored := rawbson.Field(field, "failing")
	r.isInFailingIndex = !rawbson.IsMissing(rawbson.Field(stored, "stuck_at"))
	r.Failure = decodeFailure(stored, r.Summary)
	return r
}

// decodeStrings returns the elements of an array, with "" for each one that is not a string.
func decodeStrings(v bson.RawValue) (texts []string) {
	array, _ := v.ArrayOK()
	elements, _ := array.Values()
	for _, element := range elements {
		texts = append(texts, rawbson.String(element))
	}
	return texts
}

// decodeFailure decodes the field run.failing, and returns nil if the run is not retrying. In an older run, the field may be outdated and
// name a step that has since succeeded.
//
// decodeFailure therefore trusts the field only if it has the run's current version, or if the run is RUNNING. In all other cases, only a
// RETRYING run has a failure. If such a run lacks the field, decodeFailure assumes that the failure began at the run's last commit. It
// assumes the same if the field and the run disagree on whether the run is blocked.
func decodeFailure(stored bson.RawValue, s mongostore.Summary) *Failure {
	get := func(name string) bson.RawValue { return rawbson.Field(stored, name) }
	version, isStored := rawbson.WholeNumber(get("version"))
	attempts, _ := rawbson.WholeNumber(get("attempts"))
	f := &Failure{Attempts: int(attempts), Error: rawbson.String(get("error")), RetryAt: decodeTime(get("retry_at"))}
	f.Call = rawbson.String(get("call"))
	f.Since = decodeTime(get("since"))
	f.StuckAt = decodeTime(get("stuck_at"))
	switch {
	case isStored && (version == s.Version || s.Status == runformat.Running):
		return f
	case s.Status != runformat.Retrying:
		return nil
	case isStored && f.IsBlocked() == (s.ActivePath == runformat.BlockedCall):
		f.Error = s.Outcome
		return f
	}
	f = &Failure{Failing: runformat.Failing{Call: s.ActivePath, Since: s.UpdatedAt, StuckAt: s.UpdatedAt}, Error: s.Outcome}
	if !f.IsBlocked() {
		f.StuckAt = s.UpdatedAt.Add(runner.DefaultStuckAfter)
	}
	return f
}

func (q *Queue) decodeRows(docs []bson.Raw) []Row {
	rows := make([]Row, len(docs))
	for i, doc := range docs {
		rows[i] = q.decodeRow(doc)
	}
	return rows
}
