package runquery

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// FailureGroup counts the FAILED runs of one workflow that have one cause.
type FailureGroup struct {
	Selection FailedSelection // selects exactly these runs
	Cause     string          // the first line of their error, or its causes.Group if the lines differ
	Runs      int
	Latest    Row
	IsSurge   bool // the group is a main cause of a surge; see RecentFailures

	children       int
	runsInLastHour int // without the children
}

// HasOnlyChildren reports whether every run of the group is a child, which cannot be redone by itself.
func (g FailureGroup) HasOnlyChildren() bool { return g.children == g.Runs }

// Failures holds the groups of a selection. Those of a surge come first, those of children last, and otherwise the largest first.
type Failures struct {
	Groups []FailureGroup
	// IsPartial means that older runs were not examined. A group's Selection then includes them, so it may select more than its Runs.
	IsPartial bool
}

// GroupFailures groups the runs of s by workflow and cause. It examines only the latest maxRuns runs that failed in s's period. Returns
// ErrNoIndexOfFailures if the index is missing.
func (q *Queue) GroupFailures(ctx context.Context, s FailedSelection, maxRuns int) (f Failures, err error) {
	hourStart := HourStart(q.store.Now())
	groups := map[[2]string]*FailureGroup{}
	scan := failedScan{selection: s, order: newestFirst, maxExamined: maxRuns, maxMatches: maxRuns}
	f.IsPartial, err = q.scanFailed(ctx, &scan, func(rows []Row) error {
		for _, r := range rows {
			text := headline(r.Outcome)
			masked := causes.Group(text)
			key := [2]string{r.DefinitionID, masked}
			g := groups[key]
			if g == nil {
				g = &FailureGroup{Cause: text, Latest: r}
				g.Selection = FailedSelection{Workflow: r.DefinitionID, CauseID: causeIDOf(masked), HasCause: s.HasCause}
				g.Selection.Before = r.FinishedAt.Truncate(time.Second).Add(time.Second)
				groups[key] = g
			}
			if g.Cause != text {
				g.Cause = masked
			}
			g.Selection.From = r.FinishedAt.Truncate(time.Second)
			g.Runs++
			if r.ParentID != "" {
				g.children++
			} else if !r.FinishedAt.Before(hourStart) {
				g.runsInLastHour++
			}
		}
		return nil
	})
	for _, g := range groups {
		if f.IsPartial || g.Selection.From.Before(s.From) {
			g.Selection.From = s.From
		}
		if !s.Before.IsZero() && g.Selection.Before.After(s.Before) {
			g.Selection.Before = s.Before
		}
		f.Groups = append(f.Groups, *g)
	}
	f.sort()
	return f, err
}

func (f Failures) sort() {
	rank := map[bool]int{true: 0, false: 1}
	slices.SortFunc(f.Groups, func(a, b FailureGroup) int {
		return cmp.Or(rank[a.IsSurge]-rank[b.IsSurge], rank[b.HasOnlyChildren()]-rank[a.HasOnlyChildren()], b.Runs-a.Runs,
			cmp.Compare(a.Selection.Workflow, b.Selection.Workflow), cmp.Compare(a.Cause, b.Cause))
	})
}

// RecentFailures is GroupFailures for the last 24 hours, and also marks surges. A workflow has a surge if more of its runs failed than
// succeeded since HourStart, and at least minSurgeRuns of them are still FAILED and have no parent. Only a surge counts as a problem,
// because some runs fail in ordinary business, such as those with a declined card.
func (q *Queue) RecentFailures(ctx context.Context) (Failures, error) {
	const (
		maxRecentFailures = 1000
		minSurgeRuns      = 10
		maxUntalliedRuns  = 500 // the latest ones stand for any others that no engine has counted yet
	)
	now := q.store.Now()
	f, err := q.GroupFailures(ctx, FailedSelection{From: now.Add(-24 * time.Hour).Truncate(time.Second)}, maxRecentFailures)
	stillFailed := map[string]int{}
	largestGroup := map[string]int{}
	maySurge := false
	for _, g := range f.Groups {
		stillFailed[g.Selection.Workflow] += g.runsInLastHour
		largestGroup[g.Selection.Workflow] = max(largestGroup[g.Selection.Workflow], g.runsInLastHour)
		maySurge = maySurge || stillFailed[g.Selection.Workflow] >= minSurgeRuns
	}
	if err != nil || !maySurge {
		return f, err
	}
	finished, err := q.ReadFinished(ctx, now, maxUntalliedRuns)
	excessFailures := map[string]int64{}
	for _, c := range finished.Counts {
		switch {
		case c.Start < HourStart(now).Unix():
		case c.Status == runformat.Failed:
			excessFailures[c.Workflow] += c.Runs
		case c.Status == runformat.Done:
			excessFailures[c.Workflow] -= c.Runs
		}
	}
	for i, g := range f.Groups {
		workflow := g.Selection.Workflow
		isMainCause := g.runsInLastHour >= min(minSurgeRuns, largestGroup[workflow])
		f.Groups[i].IsSurge = isMainCause && stillFailed[workflow] >= minSurgeRuns && excessFailures[workflow] > 0
	}
	f.sort()
	return f, err
}
