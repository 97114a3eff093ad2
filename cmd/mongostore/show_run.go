package main

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/base/shellword"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// runDetails is what the show subcommand adds for a workflow run. Scripts depend on the JSON field names.
type runDetails struct {
	StartedAt          time.Time           `json:"started_at,omitzero"`
	InProgress         []attemptRow        `json:"in_progress,omitempty"`
	FailedAttempts     []attemptRow        `json:"failed_attempts,omitempty"`
	Checkpoints        []checkpointRow     `json:"checkpoints"`
	PendingCalls       []pendingCall       `json:"pending_calls"`
	UnreadSignals      int                 `json:"unread_signals"`
	RejectedSignals    []rejectedSignal    `json:"rejected_signals,omitempty"`
	Items              []itemRow           `json:"items,omitempty"`
	Cancellation       string              `json:"cancellation,omitempty"`
	StepsByActionState map[string][]string `json:"actions,omitempty"`
	PublishedState     json.RawMessage     `json:"published_state,omitempty"`
	UnansweredRequests []requestRow        `json:"unanswered_requests,omitempty"`
	CancelledAt        time.Time           `json:"cancelled_at,omitzero"`
	CancelReason       string              `json:"cancel_reason,omitempty"`
	RewoundAt          time.Time           `json:"rewound_at,omitzero"`
	RewoundTo          string              `json:"rewound_to,omitempty"`
	Restarts           int64               `json:"restarts,omitempty"`
	Period             int                 `json:"period"`
	EndedPeriods       []periodRow         `json:"ended_periods,omitempty"`
	MissingCheckpoints int                 `json:"missing_checkpoints,omitempty"`
	Input              json.RawMessage     `json:"input,omitempty"`
	Result             json.RawMessage     `json:"result,omitempty"`
	MissingInput       bool                `json:"missing_input,omitempty"` // only with -period
	KeysByCall         map[string]string   `json:"idempotency_keys,omitempty"`

	Differences         []runformat.Difference `json:"differences,omitempty"`
	AcceptedDifferences []runformat.Difference `json:"accepted_differences,omitempty"`
	AcceptedAt          time.Time              `json:"accepted_at,omitzero"`

	limitByCall map[string]string // the limit of each pending call that waits for a slot

	signalGroups runquery.SignalGroups

	isDone   bool // the run has a result
	hasMoved bool // the run's periods may differ in their workflow

	blockWithRemedy string // the error that blocks the run, if it names a remedy
}

type attemptRow struct {
	Name   string    `json:"name"`
	Number int       `json:"attempt"`
	At     time.Time `json:"at"`
	Error  string    `json:"error,omitempty"`
}

type rejectedSignal struct {
	Name    string    `json:"name"`
	Error   string    `json:"error"`
	At      time.Time `json:"at,omitzero"`
	Dropped bool      `json:"dropped"`
}

type requestRow struct {
	Name string `json:"name"`
	Key  string `json:"key"`
}

type checkpointRow struct {
	Name      string          `json:"name"`
	Kind      string          `json:"kind"`
	Error     string          `json:"error,omitempty"`
	Attempts  int             `json:"attempts"`
	At        time.Time       `json:"at"`
	Seconds   float64         `json:"seconds"`
	Value     json.RawMessage `json:"value,omitempty"`
	Resolved  bool            `json:"resolved,omitempty"`
	Recovered bool            `json:"recovered,omitempty"`
}

type pendingCall struct {
	Name     string    `json:"name"`
	Error    string    `json:"error,omitempty"`
	Attempts int       `json:"attempts"`
	Since    time.Time `json:"since,omitzero"`
	Until    time.Time `json:"until,omitzero"`
}

func newRunDetails(run *flow.Description) *runDetails {
	d := &runDetails{
		Checkpoints: []checkpointRow{}, PendingCalls: []pendingCall{}, UnreadSignals: run.UnreadSignals, StartedAt: run.StartedAt,
		StepsByActionState: map[string][]string{}, KeysByCall: map[string]string{},
		Period: run.Period, MissingCheckpoints: run.MissingCheckpoints,
	}
	addKey := func(call string) {
		if key := run.IdempotencyKey(call); key != "" {
			d.KeysByCall[call] = key
		}
	}
	for _, period := range run.EndedPeriods {
		d.EndedPeriods = append(d.EndedPeriods, periodRow(period))
		d.hasMoved = d.hasMoved || period.Workflow != run.Summary.DefinitionID
	}
	for _, call := range openActionCalls(run) {
		addKey(call)
	}
	for _, action := range run.Actions {
		d.StepsByActionState[action.State] = append(d.StepsByActionState[action.State], action.Step)
	}
	for _, attempt := range run.InProgress {
		d.InProgress = append(d.InProgress, attemptRow(attempt))
		addKey(attempt.Name)
	}
	for _, attempt := range run.FailedAttempts {
		d.FailedAttempts = append(d.FailedAttempts, attemptRow(attempt))
		addKey(attempt.Name)
	}
	for _, cp := range run.Checkpoints {
		row := checkpointRow{Name: cp.Name, Kind: cp.Kind, Error: cp.Error, Attempts: cp.Attempts, At: cp.At, Seconds: cp.Duration.Seconds()}
		row.Resolved = cp.Resolved
		row.Recovered = cp.Recovered
		_ = cp.Decode(&row.Value) // Value stays empty if there is none, or if it needs the application's Codec
		d.Checkpoints = append(d.Checkpoints, row)
		addKey(cp.Name)
	}
	for _, call := range run.Pending {
		d.PendingCalls = append(d.PendingCalls, pendingCall(call))
		if call.Name == runformat.BlockedCall && causes.ParseDifference(call.Error, "").Remedy != "" {
			d.blockWithRemedy = call.Error
		}
		addKey(call.Name)
	}
	for _, signal := range run.RejectedSignals {
		d.RejectedSignals = append(d.RejectedSignals, rejectedSignal(signal))
	}
	for _, item := range run.Items {
		d.Items = append(d.Items, newItemRow(item))
	}
	return d
}

// addRun adds the checkpoints and pending calls of the run that d describes.
func (d *executionDetails) addRun(ctx context.Context, a *app, e *flow.Engine) error {
	run, err := e.Describe(ctx, d.ID)
	if err != nil {
		return err
	}
	var stored runformat.State
	_ = json.Unmarshal(d.State, &stored) // Describe has already failed if the snapshot is damaged
	d.runDetails = newRunDetails(run)
	d.Input = jsonOfPayload(stored.Input)
	d.Result = jsonOfPayload(stored.Result)
	d.isDone = d.Status == runformat.Done
	d.Cancellation = a.explainCancellation(d.ID, d.Status, &stored)
	d.limitByCall = map[string]string{}
	for _, t := range waitingTicketsOf(d.State) {
		d.limitByCall[t.CallName()] = t.Limit
	}
	if stored.Published != nil {
		d.PublishedState = jsonOfPayload(*stored.Published)
	}
	for _, q := range stored.UnansweredRequests() {
		d.UnansweredRequests = append(d.UnansweredRequests, requestRow{q.Name, q.Key})
	}
	d.CancelledAt = stored.CurrentCancellation().At
	d.CancelReason = stored.CurrentCancellation().Reason
	d.RewoundAt = stored.CurrentRewind().At
	d.RewoundTo = stored.CurrentRewind().From
	d.Restarts = stored.Restarts
	d.Differences = stored.CurrentDifferences()
	d.AcceptedDifferences = stored.CurrentAccepted().All
	d.AcceptedAt = stored.CurrentAccepted().At
	d.Why = d.explainRun(a, &stored)
	return d.readSignalGroups(ctx, e, d.ID)
}

// explainRun returns the "why" line of a workflow run. If the run was terminated, has timed out or is undoing its actions, the line says so
// first. The result of runWaitReason follows.
func (d executionDetails) explainRun(a *app, run *runformat.State) string {
	reason := d.runWaitReason(a, run)
	cancelsChildren := func(e pendingOrDeadEntry) bool { return admin.CancelsChildren(e.storeEntry) }
	switch {
	case slices.ContainsFunc(slices.Concat(d.Pending, d.Dead), cancelsChildren):
		return "terminated, and an event has yet to cancel its children; " + reason
	case run.IsUndoing() && d.FinishedAt.IsZero():
		outcome := strings.TrimSuffix(run.Undoing.Status+": "+summarizeError(run.Undoing.Error), ": ")
		return "undoing its actions before it ends (" + outcome + "); " + reason
	case !run.TimedOut:
		return reason
	case d.FinishedAt.IsZero():
		return "timed out, and is being cancelled; " + reason
	}
	return "timed out; " + reason
}

// runWaitReason explains why a workflow run is waiting.
func (d executionDetails) runWaitReason(a *app, run *runformat.State) string {
	switch now := a.now(); {
	case len(d.Dead) > 0:
		return "dead-lettered; fix the cause, then resume the run"
	case admin.EndedWithFailedCall(d.State) && d.Parent != "":
		return "it has failed; if the parent ended with that error, fix the cause, then use `" + a.queueCommand("resume") + "`"
	case admin.EndedWithFailedCall(d.State):
		return "it has failed; fix the cause, then use `" + a.queueCommand("resume") + "`, or rewind the run if a stored result is wrong"
	case !d.RunningSince.IsZero():
		return "a step is still running after " + formatDuration(now.Sub(d.RunningSince)) + " and may be hung"
	case d.LeasedUntil.After(now):
		return "being executed by an engine, leased until " + formatTime(d.LeasedUntil)
	case len(d.Pending) > 0 && d.Pending[0].Attempts > 0 && !d.FinishedAt.IsZero():
		return "its pending event has failed, and an engine will retry it"
	case len(d.Pending) > 0 && d.Pending[0].Attempts > 0:
		return "the run was interrupted, and an engine will continue it"
	case len(d.Pending) > 0 && !d.Pending[0].DueAt.After(now):
		return "due but unclaimed; check that an engine runs this queue"
	case d.Status == runformat.Retrying && run.HasHeldWait():
		return "blocked by an unread signal"
	case d.Status == runformat.Retrying && run.HasStepAwaitingResume():
		return "blocked by a step that has succeeded without a stored result; see docs/flow/redo-and-rewind.md#a-result-that-cannot-be-stored"
	case d.Status == runformat.Retrying && d.blockWithRemedy != "":
		return "blocked"
	case d.Status == runformat.Retrying && d.ActivePath == runformat.BlockedCall:
		return "blocked by a bug until a deploy fixes it"
	case d.Status == runformat.Retrying:
		return "a step is failing and will be retried"
	case d.Status == runformat.Waiting && d.ActivePath == runformat.StartCall && len(d.Pending) > 0:
		return "delayed until " + formatTime(d.Pending[0].DueAt)
	case d.Status == runformat.Waiting && slices.ContainsFunc(d.RejectedSignals, func(s rejectedSignal) bool { return !s.Dropped }):
		return "waiting for " + d.awaitedCalls() + "; a signal cannot be read"
	case d.Status == runformat.Waiting:
		return "waiting for " + d.awaitedCalls()
	}
	return d.Why
}

// awaitedCalls lists the calls that the run waits for. A Select stores one pending call for itself and one for each of its signals. To keep
// the line short, the result names each Select once, with its signals in parentheses.
func (d executionDetails) awaitedCalls() string {
	isPending := map[string]bool{}
	for _, call := range d.PendingCalls {
		isPending[call.Name] = true
	}
	var selects, others []string
	signals := map[string][]string{}
	for _, call := range d.PendingCalls {
		switch owner, signal := runformat.ParseSelectSource(call.Name, isPending); {
		case owner != "":
			signals[owner] = append(signals[owner], "signal "+signal)
		case runformat.ParseCall(call.Name).Kind == runformat.SelectKind:
			selects = append(selects, call.Name)
		case call.Name != runformat.DeadlineCall:
			others = append(others, call.Name)
		}
	}
	if len(signals) == 0 {
		return d.ActivePath
	}
	for i, name := range selects {
		if len(signals[name]) > 0 {
			selects[i] += " (" + joinFirst(signals[name]) + ")"
		}
	}
	return joinFirst(append(selects, others...))
}

// print writes the remedy for a block, the actions, the input, the result, the state, the latest checkpoints and attempts, the pending
// calls, requests and signals, and the latest items.
func (d *runDetails) print(a *app) {
	const maxRows = 20
	if d.blockWithRemedy != "" { // other advice would compete with the remedy
		a.printf("\n")
		for line := range strings.SplitSeq(d.blockWithRemedy, "\n") {
			a.printf("%s\n", escapeLine(line))
		}
	} else if d.Cancellation != "" {
		a.printf("\n%s\n", d.Cancellation)
	}
	d.printDifferences(a)
	d.printEffects(a)
	d.printInput(a)
	if d.isDone {
		a.printValue("result", d.Result)
	}
	a.printJSONSection("published state", d.PublishedState)
	d.printEndedPeriods(a)
	d.printCheckpoints(a)
	d.printAttempts(a)
	a.printHeadingIfAny(len(d.PendingCalls), "pending calls")
	for _, call := range d.PendingCalls {
		summary := call.summary(a)
		if call.Error == d.blockWithRemedy {
			call.Error = ""
		}
		a.printCall(formatCallName(call.Name)+"  "+summary, call.Error)
		d.printKey(a, call.Name)
		if limit, ok := d.limitByCall[call.Name]; ok {
			a.printf("    see %s\n", a.commandForLimit("limits", limit))
		}
	}
	unanswered := len(d.UnansweredRequests)
	a.printHeadingIfAny(unanswered, pluralize(unanswered, "unanswered request", "unanswered requests, oldest first"))
	for _, q := range d.UnansweredRequests[:min(unanswered, maxRows)] {
		a.printCall(q.Name+"  key "+q.Key, "")
	}
	d.printSignals(a)
	a.printHeadingIfAny(len(d.Items), "latest items of the stream")
	for _, item := range d.Items {
		a.printf("%s", item.line(a))
	}
}

func (d *runDetails) printCheckpoints(a *app) {
	const maxRows = 20
	a.printHeadingIfAny(len(d.Checkpoints), "checkpoints, oldest first")
	omitted := max(len(d.Checkpoints)-maxRows, 0)
	if omitted > 0 {
		a.printf("... %d earlier; use -json to show all\n", omitted)
	}
	for _, cp := range d.Checkpoints[omitted:] {
		summary := cp.Kind + " after " + formatDuration(time.Duration(cp.Seconds*float64(time.Second)))
		if cp.Attempts > 1 {
			summary += ", " + pluralize(cp.Attempts, "attempt", "attempts")
		} else if cp.Kind == "action" || cp.Kind == "keep" {
			summary = "recorded"
		} else if ms, err := json.Number(cp.Value).Int64(); err == nil && runformat.ParseCall(cp.Name).Kind == runformat.NowKind {
			summary = "returned " + formatTime(time.UnixMilli(ms))
			cp.Value = nil
		}
		if cp.Resolved {
			summary += ", resolved by an operator"
		} else if cp.Recovered {
			a.printf("(recovered from a crash, a lost lease or a database error)\n")
		}
		a.printCall(formatTime(cp.At)+"  "+formatCallName(cp.Name)+"  "+summary, cp.Error+string(cp.Value))
		d.printKey(a, cp.Name)
	}
}

func (d *runDetails) printKey(a *app, call string) {
	if key := d.KeysByCall[call]; key != "" {
		a.printf("    idempotency key %s\n", key)
	}
}

func (d *runDetails) printEffects(a *app) {
	for _, state := range slices.Sorted(maps.Keys(d.StepsByActionState)) {
		a.printf("\n%s actions: %s\n", state, escapeLine(joinFirst(d.StepsByActionState[state])))
	}
}

func (d *runDetails) printAttempts(a *app) {
	a.printHeadingIfAny(len(d.FailedAttempts), "latest failed attempts, oldest first")
	for _, attempt := range d.FailedAttempts {
		a.printCall(fmt.Sprintf("%s  %s  attempt %d", formatTime(attempt.At), attempt.Name, attempt.Number), attempt.Error)
	}
	a.printHeadingIfAny(len(d.InProgress), "steps in progress")
	for _, attempt := range d.InProgress {
		a.printCall(fmt.Sprintf("%s  attempt %d, running for %s", attempt.Name, attempt.Number, a.formatAge(attempt.At)), "")
		d.printKey(a, attempt.Name)
	}
}

// formatCallName formats the name of a call so that the user can copy it into `mongostore rewind` or `mongostore resolve`. An ordinary name
// such as `step tax` is printed without quotes, and the user adds single quotes. That would go wrong for a name with a quote, a control
// character, or a trailing or double space, so such a name is printed already quoted for the shell.
func formatCallName(name string) string {
	if quoted := shellword.Quote(name); quoted != "'"+strings.Join(strings.Fields(name), " ")+"'" {
		return quoted
	}
	return name
}

func (a *app) printCall(line, detail string) {
	a.printf("%s\n", escapeLine(line)) // not truncated, because rewind and resolve need the whole name
	if detail != "" {
		a.printf("    %s\n", a.fitToTerminalWidth(detail, 4))
	}
}

func (c pendingCall) summary(a *app) string {
	if event, ok := map[string]string{runformat.StartCall: "the run may begin", runformat.DeadlineCall: "the run times out"}[c.Name]; ok {
		if left := c.Until.Sub(a.now()); left > 0 {
			return event + " in " + formatDuration(left) + ", at " + formatTime(c.Until)
		}
		return "passed " + a.formatAge(c.Until) + " ago, at " + formatTime(c.Until)
	}
	words := []string{"waiting for " + a.formatAge(c.Since)}
	next := "deadline"
	if c.Attempts > 0 {
		words[0] = pluralize(c.Attempts, "attempt", "attempts") + " in " + a.formatAge(c.Since)
		next = "retry"
	} else if c.Error != "" {
		words[0] = "postponed for " + a.formatAge(c.Since)
		next = "retry"
	}
	if now := a.now(); c.Until.After(now) {
		words = append(words, next+" in "+formatDuration(c.Until.Sub(now)))
	} else if !c.Until.IsZero() && next == "deadline" { // print the exact deadline, because backdate needs an earlier time
		words = append(words, "deadline passed "+a.formatAge(c.Until)+" ago, at "+formatTime(c.Until))
	} else if !c.Until.IsZero() {
		words = append(words, next+" due now")
	}
	return strings.Join(words, ", ")
}
