package runquery

import (
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runner"
)

// The kinds of runs. A run that only earlier releases have committed has none.
const (
	KindTop      = "top"   // it has no parent in its own queue
	KindChild    = "child" // it has one
	KindSchedule = "schedule"
)

// Field is the top-level field run, which copies parts of the snapshot for queries.
type Field struct {
	Kind      string
	StartedAt time.Time
	Failure   *Failure // nil unless the run is retrying
	Version   int64    // that the commit creates
}

// Failure describes the bug that blocks a run, or else the step that has been failing longest.
type Failure struct {
	runformat.Failing
	Attempts int // 0 if an earlier release made them
	Error    string
	RetryAt  time.Time // may be zero or past
}

// IsBlocked reports whether the failure is a bug.
func (f *Failure) IsBlocked() bool { return f != nil && f.Call == runformat.BlockedCall }

// IsStuck reports whether the failure needs attention, so that its run counts as failing.
func (f *Failure) IsStuck(now time.Time) bool {
	return f != nil && !f.StuckAt.IsZero() && !f.StuckAt.After(now)
}

// neverStuckSeconds stands for a zero StuckAt, which must sort last.
const neverStuckSeconds = float64(1 << 40)

// Encode returns the stored form.
func (f Field) Encode() document.RunField {
	start, dst := bsoncore.AppendDocumentStart(make([]byte, 0, 48))
	dst = bsoncore.AppendStringElement(dst, "kind", f.Kind)
	dst = bsoncore.AppendDoubleElement(dst, "started_at", document.Seconds(f.StartedAt))
	if x := f.Failure; x != nil {
		stuckAt := neverStuckSeconds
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
	StartedAt      time.Time // zero if only earlier releases have committed the run
	Failure        *Failure  // nil unless the run is retrying
	IsDeadLettered bool

	startedAtSeconds float64 // as stored, for cursors
	isInFailingIndex bool    // the run has run.failing.stuck_at, and so is in the index of failing runs
}

// IsFinished reports whether the run has ended.
func (r Row) IsFinished() bool { return slices.Contains(runformat.FinishedStatuses, r.Status) }

// IsSchedule reports whether the run is that of a schedule.
func (r Row) IsSchedule() bool { return runformat.IsSchedule(r.ID, r.DefinitionID) }

var rowProjection = append(slices.Clip(document.RowFields), bson.E{Key: "run", Value: 1}, bson.E{Key: "dead_at", Value: 1})

func (q *Queue) decodeRow(doc bson.Raw) Row {
	field := doc.Lookup("run")
	r := Row{
		Summary: q.store.DecodeSummary(doc), Kind: rawbson.String(rawbson.Field(field, "kind")),
		StartedAt: decodeTime(rawbson.Field(field, "started_at")), IsDeadLettered: !rawbson.IsMissing(doc.Lookup("dead_at")),
	}
	r.startedAtSeconds, _ = rawbson.Field(field, "started_at").AsFloat64OK()
	stored := rawbson.Field(field, "failing")
	r.isInFailingIndex = !rawbson.IsMissing(rawbson.Field(stored, "stuck_at"))
	r.Failure = decodeFailure(stored, r.Summary)
	return r
}

// decodeFailure allows for the commits of earlier releases, which leave the mark unchanged. A run that one of those has suspended
// is judged by its status, and has been failing at least since that commit.
func decodeFailure(stored bson.RawValue, s mongostore.Summary) *Failure {
	get := func(name string) bson.RawValue { return rawbson.Field(stored, name) }
	version, isStored := rawbson.WholeNumber(get("version"))
	attempts, _ := rawbson.WholeNumber(get("attempts"))
	f := &Failure{Attempts: int(attempts), Error: rawbson.String(get("error")), RetryAt: decodeTime(get("retry_at"))}
	f.Call, f.Since, f.StuckAt = rawbson.String(get("call")), decodeTime(get("since")), decodeTime(get("stuck_at"))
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
