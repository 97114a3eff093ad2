package runquery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/base/cursor"
	"github.com/execstore/mongostore/internal/base/wait"
)

const (
	redoBatchSize = 200
	// maxConcurrentRedos is small, because the monitor shares the application's connection pool.
	maxConcurrentRedos = 6
)

// RedoTarget identifies one failure of a run, and what its redo will do.
type RedoTarget struct {
	ID       string
	Kind     RedoKind
	Version  int64
	FailedAt time.Time // tells the run from a later one with its ID, which may reach the same version
}

// RedoPreview says what a redo of many runs will do. Scripts depend on its JSON field names.
type RedoPreview struct {
	Resumes     int `json:"resumes"`
	BeginsAgain int `json:"begins_again"`
	Refused     int `json:"refused"`
	// Children counts the runs that are left to a selected ancestor. They are not among the refused ones.
	Children int `json:"children"`
	Paused   int `json:"paused"` // the targets that stay paused
	// Refusals has one run's reason for each kind of refusal. Repeats has the finished steps that execute again.
	Refusals TextCounts `json:"refusals"`
	Repeats  TextCounts `json:"repeats"`

	Targets []RedoTarget `json:"-"`
	Next    string       `json:"-"` // the cursor of the runs that were not examined, or empty
}

// TextCounts holds the most frequent of some texts, most frequent first.
type TextCounts struct {
	Top     []TextCount `json:"top,omitempty"`
	HasMore bool        `json:"more,omitempty"`
}

// TextCount is a text with the number of runs to which it applies.
type TextCount struct {
	Text string `json:"text"`
	Runs int    `json:"runs"`
}

// RedoLimits bounds one preview.
type RedoLimits struct{ Selected, Examined int }

// PreviewRedo plans the redo of the runs of s, oldest failure first, and writes nothing. after is an earlier RedoPreview.Next, or empty.
// Returns ErrInvalid if it is neither, and ErrNoIndexOfFailures if the index is missing.
func (q *Queue) PreviewRedo(ctx context.Context, engine Control, s FailedSelection, after string, limits RedoLimits) (*RedoPreview, error) {
	digest := cursor.Digest("failed runs %q %q", s.Workflow, s.CauseID)
	at, err := decodeCursor(after, digest)
	if err != nil {
		return nil, err
	}
	p := &redoPlanner{Queue: q, engine: engine, isSelected: s.Matches}
	scan := failedScan{selection: s, order: oldestFirst, maxExamined: limits.Examined, maxMatches: limits.Selected, after: at}
	isPartial, err := q.scanFailed(ctx, &scan, func(rows []Row) error { return p.add(ctx, rows) })
	if isPartial {
		p.preview.Next = scan.after.encodeCursor(digest)
	}
	return p.finish(), err
}

// UnknownRunError is the ID of a run that does not exist. It matches mongostore.ErrNotFound.
type UnknownRunError string

func (id UnknownRunError) Error() string { return fmt.Sprintf("flow: run %q not found", string(id)) }

// Unwrap returns mongostore.ErrNotFound.
func (UnknownRunError) Unwrap() error { return mongostore.ErrNotFound }

// PreviewRedoOf is PreviewRedo for the runs with these IDs, which must be distinct. Returns UnknownRunError if one does not exist.
func (q *Queue) PreviewRedoOf(ctx context.Context, engine Control, ids []string) (*RedoPreview, error) {
	isNamed := setOf(ids)
	p := &redoPlanner{Queue: q, engine: engine, isSelected: func(r Row) bool { return isNamed[r.ID] }}
	for batch := range slices.Chunk(ids, redoBatchSize) {
		found, err := q.findByID(ctx, batch)
		if err != nil {
			return nil, err
		}
		rows := make([]Row, len(batch))
		for i, id := range batch {
			row, exists := found[id]
			if !exists {
				return nil, UnknownRunError(id)
			}
			rows[i] = row
		}
		if err := p.add(ctx, rows); err != nil {
			return nil, err
		}
	}
	return p.finish(), nil
}

func (q *Queue) findByID(ctx context.Context, ids []string) (map[string]Row, error) {
	rows, err := q.Find(ctx, ids)
	byID := make(map[string]Row, len(rows))
	for _, r := range rows {
		byID[r.ID] = r
	}
	return byID, err
}

type redoPlanner struct {
	*Queue
	engine            Control
	isSelected        func(Row) bool
	preview           RedoPreview
	refusals, repeats textCounter
}

func (p *redoPlanner) add(ctx context.Context, rows []Row) error {
	isLeftToAncestor, err := p.findSelectedAncestors(ctx, rows)
	if err != nil {
		return err
	}
	p.preview.Children += len(isLeftToAncestor)
	rows = slices.DeleteFunc(rows, func(r Row) bool { return isLeftToAncestor[r.ID] })
	plans, err := p.planAll(ctx, rows)
	if err != nil {
		return err
	}
	for i, r := range rows {
		p.count(r, plans[i])
	}
	return nil
}

// planAll stops at the first error, because during an outage each run would wait for a timeout.
func (p *redoPlanner) planAll(ctx context.Context, rows []Row) ([]RedoPlan, error) {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	plans := make([]RedoPlan, len(rows))
	errs := wait.CollectErrors(len(rows), maxConcurrentRedos, func(i int) (err error) {
		plans[i], err = p.engine.PlanRedo(ctx, rows[i].ID)
		if err != nil && concernsOneRun(err) {
			plans[i] = RedoPlan{Reason: err.Error()}
			return nil
		}
		if err != nil {
			stop(err)
		}
		return err
	})
	if err := cmp.Or(errs...); err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	return plans, nil
}

func (p *redoPlanner) count(r Row, plan RedoPlan) {
	switch plan.Kind {
	case RedoRefused:
		p.preview.Refused++
		reason := strings.TrimPrefix(plan.Reason, "flow: ")
		withoutIDs := strings.NewReplacer(strconv.Quote(r.ID), "*", strconv.Quote(r.ParentID), "*").Replace(reason)
		p.refusals.add(causes.Group(withoutIDs), reason)
		return
	case RedoResumes:
		p.preview.Resumes++
	case RedoBeginsAgain:
		p.preview.BeginsAgain++
	}
	if !r.PausedAt.IsZero() {
		p.preview.Paused++
	}
	for _, step := range plan.Repeats {
		p.repeats.add(step, step)
	}
	p.preview.Targets = append(p.preview.Targets, RedoTarget{r.ID, plan.Kind, plan.Version, r.FinishedAt})
}

// findSelectedAncestors returns the IDs of the rows that have a selected ancestor in this queue.
func (p *redoPlanner) findSelectedAncestors(ctx context.Context, rows []Row) (map[string]bool, error) {
	const maxDepth = 100 // reused IDs can make the parents form a cycle
	hasSelected := map[string]bool{}
	nextAncestor := map[string]string{} // by the ID of a row
	climb := func(id string, from Row) {
		delete(nextAncestor, id)
		if from.ParentID != "" && from.ParentID != id && from.Kind != KindTop {
			nextAncestor[id] = from.ParentID
		}
	}
	for _, r := range rows {
		climb(r.ID, r)
	}
	for depth := 0; depth < maxDepth && len(nextAncestor) > 0; depth++ {
		ancestors, err := p.findByID(ctx, slices.Collect(maps.Values(nextAncestor)))
		if err != nil {
			return nil, err
		}
		for id, ancestorID := range maps.Clone(nextAncestor) {
			if ancestor, exists := ancestors[ancestorID]; exists && p.isSelected(ancestor) {
				hasSelected[id] = true
				delete(nextAncestor, id)
			} else {
				climb(id, ancestor)
			}
		}
	}
	return hasSelected, nil
}

func (p *redoPlanner) finish() *RedoPreview {
	p.preview.Refusals = p.refusals.top()
	p.preview.Repeats = p.repeats.top()
	return &p.preview
}

// concernsOneRun reports whether err has left its run unchanged, and says nothing about the other runs.
func concernsOneRun(err error) bool {
	kinds := []error{mongostore.ErrConflict, mongostore.ErrNotFound, mongostore.ErrDamaged, mongostore.ErrTooLarge}
	return !errors.Is(err, mongostore.ErrUnknownOutcome) && slices.ContainsFunc(kinds, func(kind error) bool { return errors.Is(err, kind) })
}

// textCounter counts texts by a key, in bounded memory. The zero value is empty.
type textCounter struct{ byKey map[string]*TextCount }

func (c *textCounter) add(key, text string) {
	const maxKeys = 10_000
	if c.byKey == nil {
		c.byKey = map[string]*TextCount{}
	}
	if count := c.byKey[key]; count != nil {
		count.Runs++
	} else if len(c.byKey) < maxKeys {
		c.byKey[key] = &TextCount{text, 1}
	}
}

func (c *textCounter) top() TextCounts {
	const maxShown = 20
	var all []TextCount
	for _, count := range c.byKey {
		all = append(all, *count)
	}
	slices.SortFunc(all, func(a, b TextCount) int { return cmp.Or(b.Runs-a.Runs, cmp.Compare(a.Text, b.Text)) })
	return TextCounts{all[:min(len(all), maxShown)], len(all) > maxShown}
}
