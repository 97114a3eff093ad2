package monitor

import (
	"encoding/json"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

type executionPage struct {
	*mongostore.Inspection
	Stored runformat.State // the decoded snapshot of a run; incomplete if the snapshot is damaged

	ID           string
	Updated      timeView
	Finished     timeView
	Paused       timeView
	Descendants  blockedDescendants
	Labels       []labelLink
	WaitReason   executionWaitReason
	Pending      []pendingEntryRow
	MorePending  int             // number of pending entries that are not shown
	DeadLetters  deadLetterTable // at most one page of the execution's dead letters
	Children     []executionRow
	MoreChildren bool
	Steps        []timelineStep // newest first
	MoreSteps    int
	State        payloadView
}

// NeedsWaitReason reports whether the page shows its WaitReason section. The section is left out if it would add nothing to the page's
// notice about a pause, a blocked descendant or damage.
func (p *executionPage) NeedsWaitReason() bool {
	switch w := p.WaitReason; {
	case w.Stuck != nil || w.LeasedUntil.IsSet():
		return true
	case p.Paused.IsSet():
		return false
	default:
		return w.Kind != "" || len(p.Dead) > 0 || len(p.Descendants.Rows) == 0 && p.Summary.Err == nil
	}
}

// CanPause reports whether a pause would delay any entry, either a pending one or one of a later commit.
func (p *executionPage) CanPause() bool {
	return p.Summary.Version > 0 && !p.Paused.IsSet() && (len(p.Pending) > 0 || !p.Finished.IsSet())
}

type pendingEntryRow struct {
	entryView
	Payload payloadView
}

func (m *monitor) loadExecution(r *pageRequest) (loadedPage, error) {
	id := r.query.Get("id")
	inspection, err := m.executionStore.Inspect(r.ctx, id)
	if err != nil {
		return loadedPage{}, err
	}
	r.rememberDefinition(&inspection.Summary)
	data := &executionPage{
		Inspection: inspection, ID: id, Updated: r.newTimeView(inspection.Summary.UpdatedAt),
		Finished: r.newTimeView(inspection.Summary.FinishedAt), Paused: r.newTimeView(inspection.Summary.PausedAt),
		Labels: labelLinks(inspection.Summary.Labels(), executionFilter{}.WithLabel), WaitReason: m.newExecutionWaitReason(r, inspection),
		DeadLetters: m.newDeadLetterTable(r, deadLettersFittingInForm(inspection.Dead[:min(len(inspection.Dead), rowsPerPage)])),
	}
	if m.runs != nil {
		_ = json.Unmarshal(inspection.Data, &data.Stored) // Engine.Describe reports damage
		if view := r.query.Get("view"); view != "" {
			return m.loadStream(r, data, view)
		}
	}
	data.Pending, data.MorePending = m.pendingEntryRows(r, inspection)
	data.Steps, data.MoreSteps = m.timelineSteps(r, inspection)
	if len(inspection.Data) > 0 {
		data.State = m.newPayloadView(m.statePayload(id, inspection), maxShownStateOrDeliveryBytes)
	}
	page := loadedPage{title: escapeAndTruncateLine(id), templateData: data}
	if m.runs != nil {
		return m.loadRun(r, page, data)
	}
	children, err := m.executionStore.List(r.ctx, mongostore.ListOptions{ParentID: id, Limit: rowsPerPreviewTable})
	if err != nil {
		return loadedPage{}, err
	}
	data.Children = r.newExecutionRows(children.Items, executionFilter{})
	data.MoreChildren = children.Next != ""
	if len(children.Items) > 0 {
		data.Descendants, err = m.readBlockedDescendants(r, id)
	}
	return page, err
}

func (m *monitor) statePayload(id string, inspection *mongostore.Inspection) Payload {
	p := Payload{State, id, inspection.Summary.DefinitionID, inspection.Data}
	if m.runs != nil {
		p.Data = expandRunValues(p.Data)
	}
	return p
}

func (m *monitor) loadStatePayload(r *pageRequest) (Payload, error) {
	if err := m.requireExecutionStoreReady(r.ctx); err != nil {
		return Payload{}, err
	}
	id := r.query.Get("id")
	inspection, err := m.executionStore.Inspect(r.ctx, id)
	if err != nil {
		return Payload{}, err
	}
	return m.statePayload(id, inspection), nil
}

// pendingEntryRows returns rows for the execution's pending children, events and timers, in that order, which is
// the delivery order. It returns at most rowsPerPage rows of each kind, and the number of entries left out.
func (m *monitor) pendingEntryRows(r *pageRequest, inspection *mongostore.Inspection) (rows []pendingEntryRow, more int) {
	payloadOf := func(kind Kind, data []byte) payloadView {
		return m.newPayloadView(Payload{kind, inspection.Summary.ID, inspection.Summary.DefinitionID, data}, maxShownEntryStepOrHeaderBytes)
	}
	for _, e := range inspection.Spawns[:min(len(inspection.Spawns), rowsPerPage)] {
		rows = append(rows, pendingEntryRow{m.newEntryView(r, e), payloadOf(Input, toExtendedJSON(e.Input))})
	}
	for _, e := range inspection.Outbox[:min(len(inspection.Outbox), rowsPerPage)] {
		rows = append(rows, pendingEntryRow{m.newEntryView(r, e), payloadOf(Emitted, e.Event)})
	}
	for _, t := range inspection.Timers[:min(len(inspection.Timers), rowsPerPage)] {
		rows = append(rows, pendingEntryRow{entryView: m.newEntryView(r, t)})
	}
	return rows, len(inspection.Spawns) + len(inspection.Outbox) + len(inspection.Timers) - len(rows)
}

// executionWaitReason describes why an execution is waiting. The page shows only one reason, even if several apply.
type executionWaitReason struct {
	Stuck       *stuckEntryRow
	LeasedUntil timeView // unset if no relay holds a lease
	Kind        string   // kind of the next pending entry; empty if there is none
	Timer       timeView // fire time, if the next pending entry is a timer
}

func (m *monitor) newExecutionWaitReason(r *pageRequest, inspection *mongostore.Inspection) (w executionWaitReason) {
	if inspection.Stuck != nil {
		row := m.newStuckRow(r, inspection.Stuck)
		w.Stuck = &row
	}
	if inspection.LeasedUntil.After(r.now) {
		w.LeasedUntil = r.newTimeView(inspection.LeasedUntil)
	}
	switch {
	case len(inspection.Spawns) > 0:
		w.Kind = "child"
	case len(inspection.Outbox) > 0:
		w.Kind = "event"
	case len(inspection.Timers) > 0:
		w.Kind = "timer"
		w.Timer = r.newTimeView(inspection.Timers[0].FireAt)
	}
	return w
}
