package runquery_test

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// randomRuns has more workflows than one query can merge, many runs that started at the same time, and some without the field "run".
func randomRuns(random *rand.Rand, now time.Time) (runs []storedRun) {
	for i := range 1500 {
		r := storedRun{
			id: fmt.Sprintf("r%d-%d", random.IntN(10), i), workflow: fmt.Sprint("w", random.IntN(40)*random.IntN(2)),
			status: runquery.Statuses[random.IntN(6)], labels: map[string]string{"tenant": fmt.Sprint(random.IntN(30) * random.IntN(2))},
		}
		if random.IntN(4) == 0 {
			r.parent, r.labels["a=b"] = "parent", "c"
		}
		if random.IntN(4) > 0 {
			r.Kind, r.StartedAt = runquery.KindTop, now.Add(-time.Duration(random.IntN(100)*random.IntN(2))*time.Minute)
			if r.parent != "" {
				r.Kind = runquery.KindChild
			}
		}
		runs = append(runs, r)
	}
	return runs
}

func randomFilter(random *rand.Rand, now time.Time) (f runquery.Filter) {
	for _, set := range []func(){
		func() { f.Workflow = fmt.Sprint("w", random.IntN(3)) },
		func() { f.Statuses = runquery.Statuses[random.IntN(3) : 3+random.IntN(3)] },
		func() { f.Labels = map[string]string{"tenant": fmt.Sprint(random.IntN(2))} },
		func() { f.Labels = map[string]string{"tenant": "0", "a=b": "c"} },
		func() { f.From = now.Add(-time.Duration(random.IntN(100)) * time.Minute) },
		func() { f.Before = now.Add(-time.Duration(random.IntN(50)) * time.Minute) },
		func() { f.TopLevel = true },
		func() { f.IDPrefix = strings.Repeat("r1", random.IntN(2)) },
		func() { f.ParentID = strings.Repeat("parent", random.IntN(2)) },
	} {
		if random.IntN(4) == 0 {
			set()
		}
	}
	return f
}

func (r storedRun) matches(f runquery.Filter) bool {
	for name, value := range f.Labels {
		if r.labels[name] != value {
			return false
		}
	}
	isInPeriod := f.From.IsZero() && f.Before.IsZero() ||
		r.Kind != "" && !r.StartedAt.Before(f.From) && (f.Before.IsZero() || r.StartedAt.Before(f.Before))
	return isInPeriod && cmp.Or(f.Workflow, r.workflow) == r.workflow && cmp.Or(f.ParentID, r.parent) == r.parent &&
		strings.HasPrefix(r.id, f.IDPrefix) && (f.Statuses == nil || slices.Contains(f.Statuses, r.status)) &&
		(!f.TopLevel || r.Kind != runquery.KindChild)
}

func (f *fixture) requireListing(runs []storedRun, filter runquery.Filter, hasIndexes bool) {
	f.t.Helper()
	const limit, maxExamined = 70, 200
	isByID := !hasIndexes || filter.IDPrefix != "" || filter.ParentID != ""
	runs = slices.SortedFunc(slices.Values(runs), func(a, b storedRun) int {
		if isByID {
			return cmp.Compare(a.id, b.id)
		}
		return cmp.Or(b.StartedAt.Compare(a.StartedAt), cmp.Compare(b.id, a.id))
	})
	var want, got []string
	for _, r := range runs {
		if r.matches(filter) {
			want = append(want, r.id)
		}
	}
	for after, pages := "", 0; pages == 0 || after != ""; pages++ {
		f.sent.Reset()
		page, err := f.List(f.t.Context(), filter, after, limit, maxExamined)
		require.NoError(f.t, err)
		if hasIndexes && pages%8 < 2 {
			f.requireCost(maxExamined)
		}
		require.Equal(f.t, isByID, page.IsByID)
		require.True(f.t, len(page.Rows) == limit || page.IsCutShort || page.Next == "")
		got, after = append(got, idsOf(page.Rows)...), page.Next
	}
	require.Equal(f.t, want, got, "%+v", filter)
}

func TestListReturnsEachMatchOnceAtABoundedCost(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	f := newFixture(t)
	random := rand.New(rand.NewPCG(mongotest.SeedOr(t, 1), 0))
	runs := randomRuns(random, f.clock.Now())
	f.insert(runs...)

	f.requireListing(runs, runquery.Filter{}, true)
	f.requireListing(runs, runquery.Filter{Statuses: []string{"unknown"}}, true)
	for range 40 {
		f.requireListing(runs, randomFilter(random, f.clock.Now()), true)
	}
	f.dropRunIndexes()
	for range 5 {
		f.requireListing(runs, randomFilter(random, f.clock.Now()), false)
	}
}

func TestListPassesManySkippedRunsOfOneMillisecondAtABoundedCost(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	f := newFixture(t)
	filter := runquery.Filter{Workflow: "wanted", Labels: map[string]string{"tenant": "7"}, StartsFromLabels: true}
	runs := make([]storedRun, 1000)
	for i := range runs {
		runs[i] = storedRun{id: fmt.Sprintf("r%03d", i), workflow: "other", status: "DONE", labels: filter.Labels}
		runs[i].Field = runquery.Field{Kind: runquery.KindTop, StartedAt: f.clock.Now()}
		if i%333 == 0 {
			runs[i].workflow = "wanted"
		}
	}
	f.insert(runs...)

	const maxExamined = 100
	var ids []string
	for after, pages := "", 0; pages == 0 || after != ""; pages++ {
		require.Less(t, pages, 20)
		if pages == 3 { // the key of the cursor is derived from this run
			require.Contains(t, after, ".")
			_, err := f.db.Collection("flow_executions").DeleteOne(t.Context(), bson.M{"_id": "r998"})
			require.NoError(t, err)
		}
		f.sent.Reset()
		page, err := runquery.Open(f.e.Store()).ListNewestFirst(t.Context(), filter, after, 10, maxExamined)
		require.NoError(t, err)
		f.requireCost(maxExamined)
		ids = append(ids, idsOf(page.Rows)...)
		after = page.Next
	}
	require.Equal(t, []string{"r999", "r666", "r333", "r000"}, ids)
}

func TestListRejectsInvalidFiltersAndForeignCursors(t *testing.T) {
	f := newFixture(t)
	f.insert(storedRun{id: "a", workflow: "w", status: "DONE"}, storedRun{id: "b", workflow: "w", status: "DONE"})
	page, err := f.List(t.Context(), runquery.Filter{}, "", 1, 10)
	require.NoError(t, err)

	_, err = f.List(t.Context(), runquery.Filter{Workflow: "w"}, page.Next, 1, 10)
	require.ErrorIs(t, err, mongostore.ErrInvalid)
	_, err = f.List(t.Context(), runquery.Filter{Workflow: "a\x00"}, "", 1, 10)
	require.ErrorIs(t, err, mongostore.ErrInvalid)
}
