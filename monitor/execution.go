package monitor

import "github.com/execstore/mongostore"

type executionPage struct {
	*mongostore.Inspection
	ID           string
	Updated      timeView
	Finished     timeView
	Labels       []labelLink
	WaitReason   waitReason
	Pending      []pendingEntryRow
	MorePending  int             // number of pending entries that are not shown
	DeadLetters  deadLetterTable // at most one page of the execution's dead letters
	Children     []executionRow
	MoreChildren bool
	Steps        []timelineStep // newest first
	MoreSteps    int
	State        payloadView
}

type pendingEntryRow struct {
	entryView
	Payload payloadView
}

// loadExecution loads the detail page of one execution.
func (m *monitor) loadExecution(r *pageRequest) (loadedPage, error) {
	id := r.query.Get("id")
	in, err := m.executionStore.Inspect(r.ctx, id)
	if err != nil {
		return loadedPage{}, err
	}
	data := &executionPage{
		Inspection: in, ID: id, Updated: r.newTimeView(in.Summary.UpdatedAt), Finished: r.newTimeView(in.Summary.FinishedAt), Labels: labelLinks(in.Summary.Labels(), executionFilter{}.WithLabel),
		WaitReason: r.newWaitReason(in), DeadLetters: m.newDeadLetterTable(r, limitToFormSize(in.Dead[:min(len(in.Dead), rowsPerPage)])),
	}
	data.Pending, data.MorePending = m.pendingRows(r, in)
	data.Steps, data.MoreSteps = m.timelineSteps(r, in)
	if len(in.Data) > 0 {
		data.State = m.newPayloadView(Payload{State, id, in.Summary.DefinitionID, in.Data}, maxShownStateBytes)
	}
	children, err := m.executionStore.List(r.ctx, mongostore.ListOptions{ParentID: id, Limit: rowsPerPreview})
	if err != nil {
		return loadedPage{}, err
	}
	data.Children, data.MoreChildren = r.newExecutionRows(children.Items, executionFilter{}), children.Next != ""
	return loadedPage{title: escapeLine(id), templateData: data}, nil
}

func (m *monitor) loadStatePayload(r *pageRequest) (Payload, error) {
	if err := m.checkExecutionStore(r.ctx); err != nil {
		return Payload{}, err
	}
	id := r.query.Get("id")
	in, err := m.executionStore.Inspect(r.ctx, id)
	if err != nil {
		return Payload{}, err
	}
	return Payload{State, id, in.Summary.DefinitionID, in.Data}, nil
}

// pendingRows returns one page each of pending children, events and timers, in that delivery order. It also
// returns the number of entries omitted.
func (m *monitor) pendingRows(r *pageRequest, in *mongostore.Inspection) (rows []pendingEntryRow, more int) {
	payloadOf := func(kind Kind, data []byte) payloadView {
		return m.newPayloadView(Payload{kind, in.Summary.ID, in.Summary.DefinitionID, data}, maxShownEntryBytes)
	}
	for _, e := range in.Spawns[:min(len(in.Spawns), rowsPerPage)] {
		rows = append(rows, pendingEntryRow{r.newEntryView(e), payloadOf(Input, toExtendedJSON(e.Input))})
	}
	for _, e := range in.Outbox[:min(len(in.Outbox), rowsPerPage)] {
		rows = append(rows, pendingEntryRow{r.newEntryView(e), payloadOf(Emitted, e.Event)})
	}
	for _, t := range in.Timers[:min(len(in.Timers), rowsPerPage)] {
		rows = append(rows, pendingEntryRow{entryView: r.newEntryView(t)})
	}
	return rows, len(in.Spawns) + len(in.Outbox) + len(in.Timers) - len(rows)
}

// waitReason describes why an execution is waiting. The template shows only one of the reasons that are set.
type waitReason struct {
	Stuck       *stuckEntryRow
	LeasedUntil timeView // unset if no relay holds a lease
	Kind        string   // kind of the next pending entry; empty if there is none
	Timer       timeView // fire time, if the next pending entry is a timer
}

func (r *pageRequest) newWaitReason(in *mongostore.Inspection) (w waitReason) {
	if in.Stuck != nil {
		row := r.newStuckRow(in.Stuck)
		w.Stuck = &row
	}
	if in.LeasedUntil.After(r.now) {
		w.LeasedUntil = r.newTimeView(in.LeasedUntil)
	}
	switch {
	case len(in.Spawns) > 0:
		w.Kind = "child"
	case len(in.Outbox) > 0:
		w.Kind = "event"
	case len(in.Timers) > 0:
		w.Kind, w.Timer = "timer", r.newTimeView(in.Timers[0].FireAt)
	}
	return w
}
