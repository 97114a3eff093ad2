package monitor

import (
	"crypto/rand"
	"errors"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runformat"
)

// runPage is the page of an execution that is a run.
type runPage struct {
	*executionPage
	Snapshot            runformat.Snapshot
	ParentIsHere        bool // the parent is in this queue, so the page can link to it
	Blocked             *pendingCallRow
	Start, Deadline     timeView         // of StartOptions.At and Timeout, while they are pending
	Calls               []pendingCallRow // the first pending calls, failing ones first
	MoreCalls           int
	LimitCalls          []pendingCallRow // the first waits for slots, which go on while other branches execute
	Chart               stepChart
	Input, Result       payloadView
	Signals             []unreadSignalRow // the oldest unread signals
	UnreadSignals       int
	RejectedSignals     []flow.RejectedSignal // the latest
	Items               []itemRow             // the latest
	HasChildrenToCancel bool
	HidesValues         bool // the values of steps and items are encoded by a custom codec
	CanResume           bool
	SignalNames         []string // of the signals that the run waits for
	SignalKey           string   // deduplicates the signal if the form is submitted twice
}

type pendingCallRow struct {
	callName
	Error        string
	Attempts     int
	Since, Until timeView
	Signals      []string // the first that a Select waits for
	MoreSignals  int
	IsPaused     bool // the run is paused, so nothing happens at Until
}

type unreadSignalRow struct {
	Name    string
	Payload payloadView
}

// loadRun extends the page of an execution. A damaged run keeps that page, which shows the readable fields.
func (m *monitor) loadRun(r *pageRequest, page loadedPage, execution *executionPage) (loadedPage, error) {
	if m.runs.err != nil {
		return page, m.runs.err
	}
	d, err := m.runs.engine.Describe(r.ctx, execution.ID)
	if errors.Is(err, mongostore.ErrDamaged) || errors.Is(err, mongostore.ErrInvalid) {
		execution.Summary.Err = err
		return page, nil
	}
	if err != nil {
		return page, err
	}
	s := runformat.Parse(execution.Data)
	if slices.ContainsFunc(d.Pending, func(call flow.Pending) bool { return runformat.IsLimitCall(call.Name) }) {
		execution.tickets = ticketsByCall(execution.Data)
	}
	data := &runPage{
		executionPage: execution, Snapshot: s, ParentIsHere: s.Parent.Queue == m.runs.name, UnreadSignals: d.UnreadSignals, HidesValues: m.runs.hasCustomCodec,
		Input: m.newRunValueView(execution, Input, bytesOf(s.Input)), Result: m.newRunValueView(execution, Step, bytesOf(s.Result)),
		CanResume: admin.HasFailedWork(execution.Inspection), SignalKey: rand.Text(),
	}
	data.Items, data.HasChildrenToCancel = m.newItemRows(execution, d.Items), admin.HasChildrenToCancel(execution.Inspection)
	calls, signalsBySelect := data.extractCalls(r, d.Pending)
	d.Pending = calls
	data.setPendingCalls(r, calls, signalsBySelect)
	data.RejectedSignals = d.RejectedSignals[max(len(d.RejectedSignals)-rowsPerPreviewTable, 0):]
	if data.Chart, err = m.newStepChart(r, execution, d); err != nil {
		return page, err
	}
	// The snapshot keeps a consumed signal until the next commit. Its signals are all unread only if the counts agree.
	if d.UnreadSignals == len(s.Signals) {
		for _, signal := range s.Signals[:min(len(s.Signals), rowsPerPreviewTable)] {
			data.Signals = append(data.Signals, unreadSignalRow{signal.Name, m.newRunValueView(execution, Step, bytesOf(signal.Payload))})
		}
	}
	page.templateName, page.templateData = "run", data
	return page, nil
}

func (m *monitor) newRunValueView(run *executionPage, kind Kind, data []byte) payloadView {
	if data == nil {
		return payloadView{}
	}
	return m.newPayloadView(Payload{kind, run.ID, run.Summary.DefinitionID, data}, maxShownEntryStepOrHeaderBytes)
}

// extractCalls sets the run's delay and deadline. It returns the calls that the function has made, and the signals of each Select.
func (p *runPage) extractCalls(r *pageRequest, pending []flow.Pending) (calls []flow.Pending, signalsBySelect map[string][]string) {
	isPending, signalsBySelect := map[string]bool{}, map[string][]string{}
	for _, call := range pending {
		isPending[call.Name] = true
	}
	for _, call := range pending {
		switch owner := runformat.SelectOfSource(call.Name, isPending); {
		case call.Name == runformat.StartCall:
			p.Start = r.newTimeView(call.Until)
		case call.Name == runformat.DeadlineCall:
			p.Deadline = r.newTimeView(call.Until)
		case owner != "":
			signalsBySelect[owner] = append(signalsBySelect[owner], call.Name[len(owner+runformat.SelectSignalInfix):])
		default:
			calls = append(calls, call)
		}
	}
	return calls, signalsBySelect
}

func (p *runPage) setPendingCalls(r *pageRequest, pending []flow.Pending, signalsBySelect map[string][]string) {
	var failing, waiting []pendingCallRow
	for _, call := range pending {
		row, signals := p.newPendingCallRow(r, call), signalsBySelect[call.Name]
		row.Signals = signals[:min(len(signals), rowsPerPreviewTable)]
		row.MoreSignals = len(signals) - len(row.Signals)
		switch {
		case call.Name == runformat.BlockedCall:
			p.Blocked = &row
		case call.Attempts > 0:
			failing = append(failing, row)
		default:
			waiting = append(waiting, row)
		}
		if row.LimitURL != "" && len(p.LimitCalls) < rowsPerPreviewTable {
			p.LimitCalls = append(p.LimitCalls, row)
		}
		if p.SignalNames = append(p.SignalNames, signals...); row.Type == "signal" {
			p.SignalNames = append(p.SignalNames, row.Name)
		}
	}
	p.SignalNames = p.SignalNames[:min(len(p.SignalNames), rowsPerPage)]
	all := slices.Concat(failing, waiting)
	p.Calls = all[:min(len(all), rowsPerPreviewTable)]
	p.MoreCalls = len(all) - len(p.Calls)
}

func (p *executionPage) newPendingCallRow(r *pageRequest, call flow.Pending) pendingCallRow {
	return pendingCallRow{
		callName: p.parseCallName(call.Name), Error: call.Error, Attempts: call.Attempts,
		Since: r.newTimeView(call.Since), Until: r.newTimeView(call.Until), IsPaused: p.Paused.IsSet(),
	}
}

// callName is a parsed flow.Checkpoint.Name.
type callName struct {
	Type      string // step, sleep, signal, start, child, limit, select or version
	Name      string // as the workflow passed it
	Note      string // distinguishes calls that have the same name
	IsChild   bool
	IsMissing bool   // the child is known not to be in this queue
	LimitURL  string // set for a wait for a slot
}

func (p *executionPage) parseCallName(name string) (c callName) {
	if runformat.IsLimitCall(name) {
		return p.parseLimitCall(name)
	}
	c.Type, c.Name, _ = strings.Cut(name, " ")
	if retried, isRetry := map[string]string{"retry": "step", "retry-child": "child"}[c.Type]; isRetry {
		count, name, _ := strings.Cut(c.Name, " ")
		c.Type, c.Name, c.Note = retried, name, "resume "+count
	}
	switch c.Type {
	case "signal":
		if i := strings.LastIndexByte(c.Name, '#'); i >= 0 {
			c.Name, c.Note = c.Name[:i], c.Name[i:]
		}
		if c.Note == "#1" {
			c.Note = ""
		}
	case "child":
		c.IsChild = true
		c.IsMissing = !p.MoreChildren && !slices.ContainsFunc(p.Children, func(row executionRow) bool { return row.ID == c.Name })
	}
	return c
}
