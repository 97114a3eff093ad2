package monitor

import "github.com/execstore/mongostore"

type executionPage struct {
	*mongostore.Inspection
	ID           string
	Updated      timeView
	Finished     timeView
	Labels       []labelLink
	WaitReason   waitReason
	Pending      []pendingRow
	MorePending  int       // number of pending entries that are not shown
	DeadLetters  deadTable // only the first dead letters
	Children     []executionRow
	MoreChildren bool
	Steps        []timelineStep // newest first
	MoreSteps    int
	State        payloadView
}

type pendingRow struct {
	entryView
	Payload payloadView
}

// loadExecution loads the detail page of one execution.
func (m *monitor) loadExecution(r *request) (view, error) {
	id := r.query.Get("id")
	in, err := m.executions.Inspect(r.ctx, id)
	if err != nil {
		return view{}, err
	}
	data := &executionPage{
		Inspection: in, ID: id, Updated: r.viewTime(in.Summary.UpdatedAt), Finished: r.viewTime(in.Summary.FinishedAt), Labels: labelLinks(in.Summary.Labels(), executionFilter{}.WithLabel),
		WaitReason: r.newWaitReason(in), DeadLetters: m.newDeadTable(r, limitToFormSize(in.Dead[:min(len(in.Dead), pageRows)])),
	}
	data.Pending, data.MorePending = m.pendingRows(r, in)
	data.Steps, data.MoreSteps = m.timeline(r, in)
	if len(in.Data) > 0 {
		data.State = m.viewPayload(Payload{State, id, in.Summary.DefinitionID, in.Data}, maxStateBytes)
	}
	children, err := m.executions.List(r.ctx, mongostore.ListOptions{ParentID: id, Limit: previewRows})
	if err != nil {
		return view{}, err
	}
	data.Children, data.MoreChildren = r.newExecutionRows(children.Items, executionFilter{}), children.Next != ""
	return view{title: escapeLine(id), data: data}, nil
}

func (m *monitor) loadStatePayload(r *request) (Payload, error) {
	if err := m.checkExecutions(r.ctx); err != nil {
		return Payload{}, err
	}
	id := r.query.Get("id")
	in, err := m.executions.Inspect(r.ctx, id)
	if err != nil {
		return Payload{}, err
	}
	return Payload{State, id, in.Summary.DefinitionID, in.Data}, nil
}

// pendingRows returns the first entries in delivery order (children, events, timers) and the number omitted.
func (m *monitor) pendingRows(r *request, in *mongostore.Inspection) (rows []pendingRow, more int) {
	payloadOf := func(kind Kind, data []byte) payloadView {
		return m.viewPayload(Payload{kind, in.Summary.ID, in.Summary.DefinitionID, data}, maxEntryBytes)
	}
	for _, e := range in.Spawns[:min(len(in.Spawns), pageRows)] {
		rows = append(rows, pendingRow{r.newEntryView(e), payloadOf(Input, toExtendedJSON(e.Input))})
	}
	for _, e := range in.Outbox[:min(len(in.Outbox), pageRows)] {
		rows = append(rows, pendingRow{r.newEntryView(e), payloadOf(Emitted, e.Event)})
	}
	for _, t := range in.Timers[:min(len(in.Timers), pageRows)] {
		rows = append(rows, pendingRow{entryView: r.newEntryView(t)})
	}
	return rows, len(in.Spawns) + len(in.Outbox) + len(in.Timers) - len(rows)
}

// waitReason describes why an execution is waiting. The template shows the most specific field set.
type waitReason struct {
	Stuck       *stuckRow
	LeasedUntil timeView // unset if no relay holds a lease
	Kind        string   // kind of the next pending entry; empty if there is none
	Timer       timeView // fire time, if the next pending entry is a timer
}

func (r *request) newWaitReason(in *mongostore.Inspection) (w waitReason) {
	if in.Stuck != nil {
		row := r.newStuckRow(in.Stuck)
		w.Stuck = &row
	}
	if in.LeasedUntil.After(r.now) {
		w.LeasedUntil = r.viewTime(in.LeasedUntil)
	}
	switch {
	case len(in.Spawns) > 0:
		w.Kind = "child"
	case len(in.Outbox) > 0:
		w.Kind = "event"
	case len(in.Timers) > 0:
		w.Kind, w.Timer = "timer", r.viewTime(in.Timers[0].FireAt)
	}
	return w
}
