package monitor

import (
	"cmp"
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// runPage is the page of an execution that is a run.
type runPage struct {
	*executionPage
	Damage              string // describes a damaged run; if set, the fields after Family stay empty
	UnrepairablePart    string // "state", "checkpoint" or "stream", if Damage is in that part
	Parent              runLink
	Family              *family
	IsSchedule          bool // the run implements a schedule of Workflow.Schedule
	IsEditableSchedule  bool
	IsIdle              bool      // the run is not paused, and has not changed for over admin.OverdueAfter
	WorkflowPause       *pauseRow // nil unless the run is unfinished and its workflow is paused
	Started             timeView
	Duration            string
	Failure             *runFailure // nil unless the run is retrying
	InProgress          []attemptRow
	FailedAttempts      []attemptRow // newest first
	Blocked             *pendingCallRow
	Start, Deadline     timeView // the times that StartOptions.At and Timeout set; unset once they are no longer pending
	TimedOut            timeView // set if a deadline has cancelled the run; the earlier of its own and its parent's
	Cancelled           timeView // when the run was asked to cancel; unset if TimedOut is set
	Rewound             timeView
	Resolvable          []callName
	Calls               []pendingCallRow // the first pending calls, failing ones first
	MoreCalls           int
	LimitCalls          []pendingCallRow // the first few calls that wait for a slot; shown even while other steps execute
	Limit               callName         // the limit of StartOptions.Ticket
	Slots               []slotRow
	MoreSlots           int
	StepsByActionState  map[string][]string
	Chart               stepChart
	Periods             []periodRow // newest first
	EndedPeriod         string      // the number of the period that Chart shows; empty for the current one
	Input, Result       payloadView
	Published           payloadView       // the value that the run has published with SetState
	Signals             []unreadSignalRow // the oldest unread signals
	UnreadSignals       int
	RejectedSignals     []flow.RejectedSignal // only the most recent ones
	Stream              streamView
	HasChildrenToCancel bool
	HidesValues         bool // the store has a custom codec, so the page shows no step results; see setValue
	CanResume           bool
	ParentWarning       string   // what a cancellation can do to the parent
	SignalNames         []string // the signals that the run waits for, which the signal form offers
	SignalKey           string   // see typedSignal

	tickets map[string]runformat.Ticket // by the name of the pending call
}

type pendingCallRow struct {
	callName
	Error        string
	Attempts     int
	Since, Until timeView
	Signals      []string // the first few of the signals that a Select waits for
	MoreSignals  int
	IsPaused     bool // the run is paused, so nothing happens at Until
	IsOverdue    bool // an engine should have handled Until by now
}

type unreadSignalRow struct {
	Name    string
	Payload payloadView
}

// loadRun turns the page of an execution into the page of a workflow run, by adding its steps, children and pending calls.
func (m *monitor) loadRun(r *pageRequest, page loadedPage, execution *executionPage) (loadedPage, error) {
	if m.runs.err != nil {
		return page, m.runs.err
	}
	if r.query.Get("period") != "" {
		return m.loadPeriod(r, page, execution)
	}
	p := &runPage{executionPage: execution, Parent: m.linkToRun(execution.Stored.Parent.Queue, execution.Summary.ParentID)}
	page.templateName = "run"
	page.templateData = p
	d, err := m.runs.engine.Describe(r.ctx, p.ID)
	if errors.Is(err, mongostore.ErrDamaged) || errors.Is(err, mongostore.ErrInvalid) {
		page.templateName = "run_damaged"
		p.Damage = describeDamage(err)
		p.UnrepairablePart = admin.UnrepairablePart(err)
	} else if err != nil {
		return page, err
	}
	// Read the children after the checkpoints. In the other order, a child that started between the two reads would have a row in the chart,
	// but no link.
	if p.Family, err = m.readFamily(r, p.ID, p.Stored.ChildQueues); err != nil {
		return page, err
	}
	if p.Descendants, err = m.readBlockedRuns(r, p.Family); err != nil || p.Damage != "" {
		return page, err
	}
	if p.Summary.ParentID != "" {
		if p.ParentWarning, err = m.warnOfParents(r, p.ID); err != nil {
			return page, err
		}
	}
	if err := m.readWorkflowPause(r, p); err != nil {
		return page, err
	}
	p.setOutline(r, d)
	p.setSlots()
	p.setResolvable(d)
	p.setAttempts(r, d)
	m.setRunValues(p, d)
	calls, signalsBySelect := p.extractCalls(r, d.Pending)
	d.Pending = calls
	p.setPendingCalls(r, calls, signalsBySelect)
	if p.Chart, err = m.newStepChart(r, p, d); err != nil {
		return page, err
	}
	return page, m.readFailure(r, p)
}

// describeDamage returns the damaged field and the reason. It does not use the full text of a DamagedError, because that text says
// "execution" where the pages of a queue say "run".
func describeDamage(err error) string {
	if damaged := new(mongostore.DamagedError); errors.As(err, &damaged) {
		return "damaged field " + damaged.Field + ": " + damaged.Reason
	}
	return err.Error()
}

func (p *runPage) setOutline(r *pageRequest, d *flow.Description) {
	p.IsEditableSchedule = runformat.IsCron(p.Summary.ID, p.Summary.DefinitionID, p.Stored.Input)
	p.IsSchedule = isScheduleRun(p.Inspection)
	p.tickets = ticketsByCall(p.Stored.Tickets)
	p.SignalKey = firstSignalCopy
	p.Started = r.newTimeView(d.StartedAt)
	p.Duration = formatRunDuration(d.StartedAt, p.Summary.FinishedAt, r.now)
	// IsIdle makes the page warn that work is overdue. Do not warn right after an action ("done" is set): the end of a pause, for example,
	// releases work that became due long ago, and no engine has had time to claim it.
	p.IsIdle = p.Updated.IsOverdue() && !p.Paused.IsSet() && p.WorkflowPause == nil && !r.query.Has("done")
	p.CanResume = runquery.ResumeVerdict(runquery.ConditionOf(p.Inspection)).ChangesRun()
	p.Rewound = r.newTimeView(p.Stored.CurrentRewind().At)
	p.Periods = newPeriodRows(r, d)
	p.HasChildrenToCancel = admin.HasChildrenToCancel(p.Inspection)
	own := p.Stored.Deadline
	parents := p.Stored.Parent.Deadline
	if p.Stored.TimedOut {
		p.TimedOut = r.newTimeView(slices.MinFunc([]time.Time{cmp.Or(own, parents), cmp.Or(parents, own)}, time.Time.Compare))
	} else {
		p.Cancelled = r.newTimeView(p.Stored.CurrentCancellation().At)
	}
	p.StepsByActionState = map[string][]string{}
	for _, action := range d.Actions {
		p.StepsByActionState[action.State] = append(p.StepsByActionState[action.State], action.Step)
	}
}

// isScheduleRun reports whether run is the run that implements a schedule of Workflow.Schedule. It also checks the status and the input,
// because an ordinary workflow may have a name that looks like a schedule's.
func isScheduleRun(run *mongostore.Inspection) bool {
	if s := run.Summary; !runformat.IsSchedule(s.ID, s.DefinitionID) || s.Status == runformat.Done {
		return false
	}
	_, ok := runformat.LastScheduledTime(runformat.Parse(run.Data).Input)
	return ok
}

// HasPanicked reports whether a panic blocks the run.
func (p *runPage) HasPanicked() bool {
	return p.Failure != nil && p.Failure.IsBlocked() && strings.HasPrefix(p.Failure.Error, "panic: ")
}

// HasRemedy reports whether the run is blocked by an error that names its remedy. The page then adds no advice of its own.
func (p *runPage) HasRemedy() bool {
	return p.Stored.Blocked.Pending && causes.ParseDifference(p.Stored.Blocked.Error, "").Remedy != ""
}

// Tone returns the CSS classes of the section that explains the run's state.
func (p *runPage) Tone() string {
	switch {
	case p.Summary.Status == runformat.Failed, p.IsSchedule && p.Finished.IsSet():
		return "bad ended"
	case len(p.Dead) > 0, p.WaitReason.Stuck != nil, p.Failure != nil && p.Failure.IsFailing:
		return "bad"
	case p.Failure != nil, p.Stored.TimedOut:
		return "warning"
	}
	return ""
}

func (m *monitor) setRunValues(p *runPage, d *flow.Description) {
	run := p.executionPage
	s := &p.Stored
	p.Input = m.newRunValueView(run, Input, bytesOf(s.Input))
	p.Result = m.newRunValueView(run, Step, bytesOf(s.Result))
	if s.Published != nil {
		p.Published = m.newRunValueView(run, Step, bytesOf(*s.Published))
	}
	p.Stream = m.newStreamView(run, m.describedItems(d.Items), true)
	p.HidesValues = m.runs.hasCustomCodec
	p.UnreadSignals = d.UnreadSignals
	p.RejectedSignals = d.RejectedSignals[max(len(d.RejectedSignals)-rowsPerPreviewTable, 0):]
	// The snapshot keeps a signal that the run has read until the next commit. List its signals only if their number equals the number of
	// unread signals. Otherwise the page could show a consumed signal as unread.
	if d.UnreadSignals == len(s.Signals) {
		for _, signal := range s.Signals[:min(len(s.Signals), rowsPerPreviewTable)] {
			p.Signals = append(p.Signals, unreadSignalRow{signal.Name, m.newRunValueView(run, Step, bytesOf(signal.Payload))})
		}
	}
}

func (m *monitor) newRunValueView(run *executionPage, kind Kind, data []byte) payloadView {
	if data == nil {
		return payloadView{}
	}
	return m.newPayloadView(Payload{kind, run.ID, run.Summary.DefinitionID, data}, maxShownEntryStepOrHeaderBytes)
}

// extractCalls separates the workflow's own calls from the pending calls that the engine adds. It sets p.Start and p.Deadline from the
// calls that stand for StartOptions.At and Timeout, and groups the signals of each Select under the name of that Select.
func (p *runPage) extractCalls(r *pageRequest, pending []flow.Pending) (calls []flow.Pending, signalsBySelect map[string][]string) {
	isPending := map[string]bool{}
	signalsBySelect = map[string][]string{}
	for _, call := range pending {
		isPending[call.Name] = true
	}
	for _, call := range pending {
		switch owner, signal := runformat.ParseSelectSource(call.Name, isPending); {
		case call.Name == runformat.StartCall:
			p.Start = r.newTimeView(call.Until)
		case call.Name == runformat.DeadlineCall:
			p.Deadline = r.newTimeView(call.Until)
		case owner != "":
			signalsBySelect[owner] = append(signalsBySelect[owner], signal)
		default:
			calls = append(calls, call)
		}
	}
	return calls, signalsBySelect
}

func (p *runPage) setPendingCalls(r *pageRequest, pending []flow.Pending, signalsBySelect map[string][]string) {
	var failing, waiting []pendingCallRow
	for _, call := range pending {
		row := p.newPendingCallRow(r, call)
		signals := signalsBySelect[call.Name]
		row.Signals = signals[:min(len(signals), rowsPerPreviewTable)]
		row.MoreSignals = len(signals) - len(row.Signals)
		switch {
		case call.Name == runformat.BlockedCall:
			p.Blocked = &row
		case call.Attempts > 0 || call.Error != "":
			failing = append(failing, row)
		default:
			waiting = append(waiting, row)
		}
		if row.LimitURL != "" && len(p.LimitCalls) < rowsPerPreviewTable {
			p.LimitCalls = append(p.LimitCalls, row)
		}
		p.SignalNames = append(p.SignalNames, signals...)
		if row.Type == runformat.SignalKind {
			p.SignalNames = append(p.SignalNames, row.Name)
		}
	}
	slices.Sort(p.SignalNames)
	p.SignalNames = slices.Compact(p.SignalNames)
	p.SignalNames = p.SignalNames[:min(len(p.SignalNames), rowsPerPage)]
	all := slices.Concat(failing, waiting)
	p.Calls = all[:min(len(all), rowsPerPreviewTable)]
	p.MoreCalls = len(all) - len(p.Calls)
}

func (p *runPage) newPendingCallRow(r *pageRequest, call flow.Pending) pendingCallRow {
	return pendingCallRow{
		callName: p.parseCallName(call.Name), Error: call.Error, Attempts: call.Attempts,
		Since: r.newTimeView(call.Since), Until: r.newTimeView(call.Until), IsPaused: p.Paused.IsSet() || p.WorkflowPause != nil,
		IsOverdue: p.IsIdle && r.newTimeView(call.Until).IsOverdue(),
	}
}

// callName is a parsed flow.Checkpoint.Name.
type callName struct {
	Type     runformat.CallKind
	Name     string  // the name that the workflow gave the call, without its kind or a counter
	Note     string  // distinguishes calls that have the same name
	Child    runLink // set for a child; has no URL if the child is in no queue that the monitor shows
	LimitURL string  // set for a wait for a slot
}

func (p *runPage) parseCallName(name string) callName {
	call := runformat.ParseCall(name)
	c := callName{Type: call.Kind, Name: call.Name}
	if call.Resumes > 0 {
		c.Note = "resume " + strconv.Itoa(call.Resumes)
	} else if call.Wait > 1 {
		c.Note = "#" + strconv.Itoa(call.Wait)
	}
	switch call.Kind {
	case runformat.LimitKind:
		return p.parseLimitCall(name)
	case runformat.PreviousRunKind:
		c.Child = runLink{Run: c.Name, URL: pageURL("execution", "id", c.Name)}
	case runformat.ChildKind:
		c.Child = p.Family.linkToChild(c.Name)
	}
	return c
}
