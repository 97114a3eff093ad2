package monitor

import "github.com/execstore/mongostore"

type executionPage struct {
	*mongostore.Inspection
	ID           string
	Updated      moment
	Finished     moment
	Labels       []label
	Why          why
	Owes         []owed
	MoreOwed     int       // entries that are not shown
	Letters      deadTable // the first dead letters
	Children     []executionRow
	MoreChildren bool
	Steps        []step // the newest first
	MoreSteps    int
	State        shown
}

// owed is an entry that waits in the document, with what it carries.
type owed struct {
	entry
	Payload shown
}

// execution shows one execution: what it owes and why that waits, its family, its timeline and its state.
func (m *monitor) execution(r *request) (view, error) {
	id := r.query.Get("id")
	in, err := m.executions.Inspect(r.ctx, id)
	if err != nil {
		return view{}, err
	}
	data := &executionPage{
		Inspection: in, ID: id, Updated: r.at(in.Summary.UpdatedAt), Finished: r.at(in.Summary.FinishedAt), Labels: labelsOf(in.Summary.Labels(), filter{}.WithLabel),
		Why: r.why(in), Letters: m.deadTable(r, fittingOneForm(in.Dead[:min(len(in.Dead), many)])),
	}
	data.Owes, data.MoreOwed = m.owes(r, in)
	data.Steps, data.MoreSteps = m.timeline(r, in)
	if len(in.Data) > 0 {
		data.State = m.show(Payload{State, id, in.Summary.DefinitionID, in.Data}, mostOfState)
	}
	children, err := m.executions.List(r.ctx, mongostore.ListOptions{ParentID: id, Limit: few})
	if err != nil {
		return view{}, err
	}
	data.Children, data.MoreChildren = r.executionRows(children.Items, filter{}), children.Next != ""
	return view{title: printable(id), data: data}, nil
}

func (m *monitor) wholeState(r *request) (Payload, error) {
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

// owes gives the first entries in the order in which they are delivered: children, events, timers.
func (m *monitor) owes(r *request, in *mongostore.Inspection) (rows []owed, more int) {
	of := func(kind Kind, data []byte) shown {
		return m.show(Payload{kind, in.Summary.ID, in.Summary.DefinitionID, data}, mostOfEntry)
	}
	for _, e := range in.Spawns[:min(len(in.Spawns), many)] {
		rows = append(rows, owed{r.entry(e), of(Input, jsonOf(e.Input))})
	}
	for _, e := range in.Outbox[:min(len(in.Outbox), many)] {
		rows = append(rows, owed{r.entry(e), of(Emitted, e.Event)})
	}
	for _, t := range in.Timers[:min(len(in.Timers), many)] {
		rows = append(rows, owed{entry: r.entry(t)})
	}
	return rows, len(in.Spawns) + len(in.Outbox) + len(in.Timers) - len(rows)
}

// why is what the execution waits for. In a template the first that is set counts.
type why struct {
	Stuck *stuckRow
	Held  moment // the end of a lease
	Kind  string // of the entry that is next; empty: it owes nothing
	Timer moment // the next entry is this timer
}

func (r *request) why(in *mongostore.Inspection) (w why) {
	if in.Stuck != nil {
		row := r.stuckRow(in.Stuck)
		w.Stuck = &row
	}
	if in.LeasedUntil.After(r.now) {
		w.Held = r.at(in.LeasedUntil)
	}
	switch {
	case len(in.Spawns) > 0:
		w.Kind = "child"
	case len(in.Outbox) > 0:
		w.Kind = "event"
	case len(in.Timers) > 0:
		w.Kind, w.Timer = "timer", r.at(in.Timers[0].FireAt)
	}
	return w
}
