package monitor

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

const (
	// maxBulkRuns is the maximum number of runs in one bulk action. Even if every ID has 1,024 bytes, the form then stays below
	// maxFormBytes, and below net/url's limit of 10,000 values.
	maxBulkRuns = 2000
	// maxBulkListings is the maximum number of listings that one preview reads. Each listing examines about maxExaminedRuns runs.
	maxBulkListings = 5
)

// bulkPreviewPage asks whether to cancel or resume the runs in Targets.
type bulkPreviewPage struct {
	Action                *bulkAction
	Question, Button      string
	Conditions            []string
	Targets               []string // encoded bulkTargets
	Workflows             []admin.NameCount
	OtherWorkflows        int // the number of targets whose workflows are not in Workflows
	Examples              []runListRow
	Children              int // the number of targets that have a parent in this queue
	AlreadyAsked, Damaged int // the numbers of matching runs that are left out of Targets
	IsLaterRound          bool
	ParentWarning         string
	Phrase                string // the text that the operator must type to confirm, if any
	Next                  string // the cursor after the last run that was examined
	NextURL, BackURL      string
	WithChildrenURL       string // set if the filter leaves out children
}

func (m *monitor) loadBulkPreview(r *pageRequest) (loadedPage, error) {
	r.refresh = autoRefresh{} // a reload could change the set of runs while the operator reviews it
	if err := r.requireLevel(Administer); err != nil {
		return loadedPage{}, err
	}
	action := bulkActions[r.query.Get("preview")+bulkFormSuffix]
	if action == nil || action == bulkRedo {
		return loadedPage{}, invalidRequestError(`The parameter "preview" must be "cancel" or "resume".`)
	}
	f, err := m.parseExecutionFilter(r.query)
	if err != nil {
		return loadedPage{}, err
	}
	p := &bulkPreviewPage{
		Action: action, Conditions: f.describe(), Phrase: action.phraseFor(f),
		BackURL: f.listingURL(), Next: r.query.Get("after"), IsLaterRound: r.query.Get("after") != "",
	}
	filter := f.runFilter(r.now)
	filter.Statuses = action.statusesFor(f)
	targets, err := m.findBulkTargets(r, p, filter)
	if err != nil {
		return loadedPage{}, err
	}
	p.setTargets(r, targets, f)
	if action.Cancels {
		if p.ParentWarning, err = m.warnOfParents(r, idsOfTargets(targets)...); err != nil {
			return loadedPage{}, err
		}
	}
	if p.Next != "" {
		p.NextURL = action.previewURL(f, p.Next)
	}
	if filter.TopLevel {
		f.Statuses = filter.Statuses
		p.WithChildrenURL = action.previewURL(f, "")
	}
	return loadedPage{title: p.Question, templateName: "runs_preview", templateData: p}, nil
}

// findBulkTargets returns the runs that match filter and that p.Action can change. It starts at the cursor p.Next, and advances it. It
// counts the matching runs that it skips in p.Damaged and p.AlreadyAsked.
func (m *monitor) findBulkTargets(r *pageRequest, p *bulkPreviewPage, filter runquery.Filter) (targets []runquery.Target, _ error) {
	if len(filter.Statuses) == 0 {
		p.Next = ""
		return nil, nil
	}
	seen := map[string]bool{} // a listing starts again from the beginning if its index is dropped, and would then repeat runs
	for range maxBulkListings {
		page, err := m.runs.queries.List(r.ctx, filter, p.Next, maxBulkRuns-len(targets), maxExaminedRuns+1)
		if err != nil {
			return nil, err
		}
		var ids []string
		for _, run := range page.Rows {
			if !seen[run.ID] && (run.Err != nil || p.Action.appliesTo(run) && !run.IsSchedule()) {
				ids = append(ids, run.ID)
				seen[run.ID] = true
			}
		}
		found, err := m.runs.queries.FindTargets(r.ctx, ids)
		if err != nil {
			return nil, err
		}
		for _, id := range ids {
			switch t, exists := found[id]; {
			case !exists || !filter.Matches(t.Row): // the run has changed or was deleted since the listing
			case t.Err != nil || t.Generation == "":
				p.Damaged++
			case p.Action.Cancels && t.IsAskedToCancel:
				p.AlreadyAsked++
			case p.Action.appliesTo(t.Row):
				targets = append(targets, t)
			}
		}
		p.Next = page.Next
		if p.Next == "" || len(targets) == maxBulkRuns {
			break
		}
	}
	return targets, nil
}

func (p *bulkPreviewPage) setTargets(r *pageRequest, targets []runquery.Target, f executionFilter) {
	p.Button = p.Action.Label + " " + pluralize(len(targets), "run", "runs")
	p.Question = p.Button + "?"
	if len(targets) == 0 {
		p.Question = "No runs to " + p.Action.Verb
	}
	byWorkflow := map[string]int{}
	parents := map[string]string{}
	for _, t := range targets {
		byWorkflow[t.DefinitionID]++
		parents[t.ID] = ""
		if t.ParentID != "" && t.Kind != runquery.KindTop {
			parents[t.ID] = t.ParentID
			p.Children++
		}
	}
	for i, t := range targets {
		p.Targets = append(p.Targets, newBulkTarget(t, countAncestors(parents, t.ID), r.now).encode())
		if i < rowsPerPreviewTable {
			row := r.newRunListRow(t.Row, f)
			row.ShowsParent = true
			p.Examples = append(p.Examples, row)
		}
	}
	names := slices.SortedFunc(maps.Keys(byWorkflow), func(a, b string) int { return cmp.Or(byWorkflow[b]-byWorkflow[a], cmp.Compare(a, b)) })
	for i, name := range names {
		if i < 2*rowsPerPreviewTable {
			p.Workflows = append(p.Workflows, admin.NameCount{Name: name, Count: byWorkflow[name]})
		} else {
			p.OtherWorkflows += byWorkflow[name]
		}
	}
}

// countAncestors counts how many of a run's ancestors are in the preview. parents maps each previewed run to its parent. The loop is
// bounded, because reused IDs can make the parents form a cycle.
func countAncestors(parents map[string]string, id string) (n int) {
	for ; n < len(parents); n++ {
		id = parents[id]
		if _, isSelected := parents[id]; !isSelected {
			break
		}
	}
	return n
}

// describe returns the filter's conditions in words.
func (f executionFilter) describe() (conditions []string) {
	add := func(text, value string) {
		if value != "" {
			conditions = append(conditions, text+" “"+escapeAndTruncateLine(value)+"”")
		}
	}
	add("the workflow is", f.Definition)
	if len(f.Statuses) > 0 {
		conditions = append(conditions, "the status is "+escapeAndTruncateLine(strings.Join(f.Statuses, " or ")))
	}
	for _, name := range slices.Sorted(maps.Keys(f.Labels)) {
		conditions = append(conditions, "the label “"+escapeAndTruncateLine(name)+"” is “"+escapeAndTruncateLine(f.Labels[name])+"”")
	}
	add("the ID starts with", f.Prefix)
	add("the parent is", f.Parent)
	for _, condition := range f.Period.describe("started") {
		conditions = append(conditions, "the run "+condition)
	}
	return conditions
}
