package runquery

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// FailedSelection selects runs that are FAILED or have timed out, other than schedules and damaged runs. Zero fields do not filter.
type FailedSelection struct {
	Workflow     string
	From, Before time.Time              // the run failed in [From, Before)
	HasCause     func(text string) bool // tests the run's error
	// CauseID selects exactly one FailureGroup's cause. A text could not, because it may also be a part of another cause.
	CauseID string
}

// Matches reports whether s selects r.
func (s FailedSelection) Matches(r Row) bool {
	hasFailed := r.Status == runformat.Failed || r.Status == runformat.Cancelled && strings.Contains(r.Outcome, runformat.TimedOutPrefix)
	return r.Err == nil && hasFailed && !r.IsSchedule() && (s.Workflow == "" || r.DefinitionID == s.Workflow) &&
		!r.FinishedAt.Before(s.From) && (s.Before.IsZero() || r.FinishedAt.Before(s.Before)) &&
		(s.HasCause == nil || s.HasCause(r.Outcome)) && (s.CauseID == "" || causeIDOf(causes.Group(headline(r.Outcome))) == s.CauseID)
}

// headline returns the start of an error's first line. That leaves out a stack trace, and bounds the cost of grouping.
func headline(text string) string {
	const maxBytes = 1000
	line, _, _ := strings.Cut(strings.TrimSpace(text), "\n")
	return strings.ToValidUTF8(line[:min(len(line), maxBytes)], "")
}

const causeIDBytes = 6

func causeIDOf(group string) string {
	sum := sha256.Sum256([]byte(group))
	return hex.EncodeToString(sum[:causeIDBytes])
}

// IsCauseID reports whether text has the form of FailedSelection.CauseID.
func IsCauseID(text string) bool {
	return len(text) == 2*causeIDBytes && strings.Trim(text, "0123456789abcdef") == ""
}

// ErrNoIndexOfFailures means that FAILED runs cannot be selected until an index is built.
var ErrNoIndexOfFailures = errors.New("the index of failed runs is missing or still being built")

type timeOrder int

const (
	oldestFirst timeOrder = 1
	newestFirst timeOrder = -1
)

// readFailed returns the next n FAILED or CANCELLED runs of s's period after a position. The caller must still check them with s.Matches.
// If the query had the other conditions, the server could examine any number of runs to find n.
func (q *Queue) readFailed(ctx context.Context, s FailedSelection, order timeOrder, after listPosition, n int) ([]candidateRun, error) {
	from := math.Inf(-1)
	before := math.Inf(1)
	if !s.From.IsZero() {
		from = document.Seconds(s.From)
	}
	if !s.Before.IsZero() {
		before = document.Seconds(s.Before)
	}
	filters := []bson.D{rawbson.Op("finished_at", bson.D{{Key: "$gte", Value: from}, {Key: "$lt", Value: before}})}
	if after.runID != "" {
		beyond := "$gt"
		rest := bson.D{{Key: "$gt", Value: after.sortTime}, {Key: "$lt", Value: before}}
		if order == newestFirst {
			beyond = "$lt"
			rest = bson.D{{Key: "$gte", Value: from}, {Key: "$lt", Value: after.sortTime}}
		}
		sameTime := bson.D{{Key: "finished_at", Value: after.sortTime}, {Key: "_id", Value: rawbson.Op(beyond, after.runID)}}
		filters = []bson.D{sameTime, rawbson.Op("finished_at", rest)}
	}
	statuses := bson.E{Key: "status", Value: rawbson.Op("$in", indexes.FailedRuns.OnlyValues)}
	var found []candidateRun
	for _, filter := range filters {
		docs, err := q.findRuns(ctx, document.Query{
			Filter: append(filter, statuses), Fields: rowProjection, Hint: indexes.FailedRuns.Keys,
			Sort: bson.D{{Key: "finished_at", Value: int(order)}, {Key: "_id", Value: int(order)}}, Limit: n - len(found),
		})
		if errors.Is(err, errIndexMissing) {
			return nil, fmt.Errorf("flow: read %s: %w", q.storeInternals.Executions().Name(), ErrNoIndexOfFailures)
		}
		if err != nil {
			return nil, err
		}
		for _, doc := range docs {
			at, _ := doc.Lookup("finished_at").AsFloat64OK()
			found = append(found, candidateRun{q.decodeRow(doc), listPosition{sortTime: at, runID: rawbson.String(doc.Lookup("_id"))}})
		}
		if len(found) == n {
			break
		}
	}
	return found, nil
}

// failedScan reads the runs of a selection in batches, so that they are never all in memory.
type failedScan struct {
	selection               FailedSelection
	order                   timeOrder
	maxExamined, maxMatches int
	after                   listPosition // the last run that was examined
}

// scanFailed passes each batch of selected runs to visit, and advances scan.after. It reports whether a limit has left runs unexamined.
func (q *Queue) scanFailed(ctx context.Context, scan *failedScan, visit func([]Row) error) (isPartial bool, _ error) {
	const batchSize = 500
	examined := 0
	matches := 0
	for {
		n := min(batchSize, scan.maxExamined-examined) + 1
		found, err := q.readFailed(ctx, scan.selection, scan.order, scan.after, n)
		if err != nil {
			return false, err
		}
		var selected []Row
		for _, c := range found {
			isMatch := scan.selection.Matches(c.Row)
			if examined == scan.maxExamined || isMatch && matches == scan.maxMatches {
				return true, visit(selected)
			}
			examined++
			scan.after = c.position
			if isMatch {
				matches++
				selected = append(selected, c.Row)
			}
		}
		if err := visit(selected); err != nil || len(found) < n {
			return false, err
		}
	}
}
