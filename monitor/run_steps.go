package monitor

import (
	"cmp"
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// stepChart is one page of a run's calls, in start order and on one time axis.
type stepChart struct {
	Rows               []stepRow
	Axis               timeAxis
	Start              timeView
	Delay              string // the time from the run's start to its first call; set only on the first page, if at least a second
	First, Last, Total int    // the numbers of the first and last row, counted from 1, and the calls on all pages
	Oldest, Earlier    string // URLs of other pages; empty if there is none
	Later, Latest      string
}

type stepRow struct {
	callName
	Outcome      string // in words
	Class        string // the CSS class of the bar
	Attempts     int
	Error        string
	Start, End   timeView // End is unset until the call has returned
	Duration     string
	Bar          axisRange
	Value, Input payloadView
	Action       flow.ActionInfo // Action and Input are zero unless the call is an action
	Key          string          // the idempotency key, if the call has one
	RewindTo     string          // the checkpoint that the row's rewind button names; empty if there is none

	IsResolved, IsRecovered, FollowsRewind bool
	Gap                                    string // the time since the previous call ended; see setGap
	WasResumed                             bool   // the call has failed, but Resume has made the run repeat it
}

// Times says when the call began and ended. It names only the end of a call that began in the same second, and names a date only once.
func (row stepRow) Times() string {
	began := row.Start.ToSecond()
	ended := row.End.ToSecond()
	date := began[:len(time.DateOnly)]
	switch {
	case !row.End.IsSet():
		return "began " + began
	case began == ended:
		return "ended " + ended
	}
	if clock, isSameDay := strings.CutPrefix(ended, date); isSameDay {
		return "began " + strings.TrimSuffix(began, " UTC") + ", ended" + clock
	}
	return "began " + began + ", ended " + ended
}

// runCall is one call of a run on the time axis. A call that has returned has a checkpoint. Any other call has pending, attempt or both
// set.
type runCall struct {
	period
	checkpoint  *flow.Checkpoint
	pending     *flow.Pending
	attempt     *flow.Attempt
	name        string
	isRecovered bool // flow.Checkpoint.Recovered is set on the call's checkpoint, or on the checkpoint of its start
}

// isWait reports whether the call has spent most of its time waiting, so that the time axis may shorten it. The stored data does not show
// how long a child or a step with retries has waited. Such a call counts as a wait if it took longer than maxWorkTime.
func (c runCall) isWait() bool {
	const maxWorkTime = 30 * time.Second
	isLong := c.end.Sub(c.start) > maxWorkTime
	switch cp := c.checkpoint; {
	case cp == nil:
		return c.attempt == nil || c.pending != nil && isLong
	case cp.Attempts > 1, runformat.ParseCall(cp.Name).Kind == runformat.ChildKind:
		return isLong
	default:
		return cp.Attempts == 0
	}
}

// callsInStartOrder returns the calls to draw on a run's time axis. A child and an action each store an extra checkpoint when they begin;
// see callBegunBy. That checkpoint is left out if the child or the action's step has its own row, so that each appears only once.
func callsInStartOrder(d *flow.Description, now time.Time) (calls []runCall) {
	names := map[string]bool{}
	recovered := map[string]bool{}
	for i, cp := range d.Checkpoints {
		// At is in whole milliseconds, so truncate Duration too. Otherwise a step could appear to start before the previous step ended.
		start := cp.At.Add(-cp.Duration.Truncate(time.Millisecond))
		calls = append(calls, runCall{name: cp.Name, period: period{start, cp.At}, checkpoint: &d.Checkpoints[i]})
		if cp.Recovered {
			recovered[cp.Name] = true
			recovered[callBegunBy(&cp)] = true
		}
	}
	untilNow := func(since time.Time) period {
		since = since.Truncate(time.Millisecond)
		return period{since, since.Add(max(now.Sub(since), 0))}
	}
	for i, call := range d.Pending {
		calls = append(calls, runCall{name: call.Name, period: untilNow(call.Since), pending: &d.Pending[i]})
	}
	for i, attempt := range d.InProgress {
		if j := slices.IndexFunc(calls, func(c runCall) bool { return c.pending != nil && c.pending.Name == attempt.Name }); j >= 0 {
			calls[j].attempt = &d.InProgress[i]
		} else {
			calls = append(calls, runCall{name: attempt.Name, period: untilNow(attempt.At), attempt: &d.InProgress[i]})
		}
	}
	for i, call := range calls {
		names[call.name] = true
		calls[i].isRecovered = recovered[call.name]
	}
	calls = slices.DeleteFunc(calls, func(c runCall) bool { return c.checkpoint != nil && names[callBegunBy(c.checkpoint)] })
	slices.SortStableFunc(calls, func(a, b runCall) int { return a.start.Compare(b.start) })
	return calls
}

// callBegunBy returns the name of the call whose beginning cp records, or "" if cp records no beginning. The checkpoint "start ID" begins
// the call "child ID", unless the start has failed. The checkpoint "action NAME" begins the call "step NAME".
func callBegunBy(cp *flow.Checkpoint) string {
	if call := runformat.ParseCall(cp.Name); call.Kind == runformat.ChildStartKind && cp.Kind == "result" {
		return runformat.ChildCall(call.Name, 0)
	} else if call.Kind == runformat.ActionKind {
		return runformat.StepCall(call.Name, 0)
	}
	return ""
}

// newStepChart returns one page of the run's calls. The page begins at the call whose number is in the query parameter "from". Without that
// parameter, it has the latest calls.
func (m *monitor) newStepChart(r *pageRequest, run *runPage, d *flow.Description) (stepChart, error) {
	calls := callsInStartOrder(d, r.now)
	latest := max(len(calls)-rowsPerPage, 0) + 1
	first, err := strconv.Atoi(cmp.Or(r.query.Get("from"), strconv.Itoa(latest)))
	if err != nil || first < 1 {
		return stepChart{}, invalidRequestError(`The parameter "from" must be a positive number.`)
	}
	if first > len(calls) { // the link may be outdated, for example because ContinueAsNew has removed the calls
		first = latest
	}
	chart := stepChart{First: first, Last: min(first-1+rowsPerPage, len(calls)), Total: len(calls)}
	chart.setPageLinks(run.ID, run.EndedPeriod)
	all := calls
	calls = calls[chart.First-1 : chart.Last]
	if len(calls) == 0 {
		return chart, nil
	}
	var work, waits []period
	for _, call := range calls {
		if call.isWait() {
			waits = append(waits, call.period)
		} else {
			work = append(work, call.period)
		}
	}
	chart.Axis = newTimeAxis(work, waits)
	chart.Start = r.newTimeView(calls[0].start)
	if first == 1 && run.Stored.Restarts == 0 && !run.Stored.StartedAt.IsZero() && calls[0].start.Sub(d.StartedAt) >= minWaitBreakLength {
		chart.Delay = formatRunDuration(d.StartedAt, calls[0].start, r.now)
	}
	for i, call := range calls {
		row := m.newStepRow(run, call)
		m.setAction(&row, run, d)
		row.Key = d.IdempotencyKey(call.name)
		row.setGap(run, call, all[:first-1+i])
		row.Start = r.newTimeView(call.start)
		if call.checkpoint != nil && row.Outcome != outcomeStarted && row.Type != runformat.MapKind { // a Map's end is not stored
			row.End = r.newTimeView(call.end)
		}
		row.WasResumed = row.Class == "bad" && slices.ContainsFunc(all, func(c runCall) bool { return resumesCall(c.name, call.name) })
		row.Bar = chart.Axis.bar(call.period)
		chart.Rows = append(chart.Rows, row)
	}
	return chart, nil
}

// outcomeStarted is the outcome of a call whose checkpoint records only its start.
const outcomeStarted = "started"

// resumesCall reports whether the call named later repeats the call named failed, after one or more resumes.
func resumesCall(later, failed string) bool {
	a := runformat.ParseCall(later)
	b := runformat.ParseCall(failed)
	return a.Kind == b.Kind && a.Name == b.Name && a.Resumes > b.Resumes
}

// setGap sets row.Gap if a second or more passed between the end of the previous call and the start of call. It sets row.FollowsRewind if
// call is the first after the latest rewind. earlier holds the calls that started before call.
func (row *stepRow) setGap(run *runPage, call runCall, earlier []runCall) {
	var since time.Time
	if run.Stored.Restarts == 0 {
		since = run.Stored.StartedAt
	}
	for _, c := range earlier {
		if c.end.After(since) && !c.end.After(call.start) {
			since = c.end
		}
	}
	if gap := call.start.Sub(since); gap >= time.Second && !since.IsZero() {
		row.Gap = formatDuration(gap)
	}
	isAfterRewind := func(c runCall) bool { return !c.start.Before(run.Rewound.shownTime.Truncate(time.Millisecond)) }
	row.FollowsRewind = run.Rewound.IsSet() && isAfterRewind(call) && !slices.ContainsFunc(earlier, isAfterRewind)
}

func (c *stepChart) setPageLinks(id, period string) {
	urlFrom := func(first int) string {
		return pageURL("execution", "id", id, "period", period, "from", strconv.Itoa(first))
	}
	if c.First > 1 {
		c.Oldest = urlFrom(1)
		c.Earlier = urlFrom(max(c.First-rowsPerPage, 1))
	}
	if c.Last < c.Total {
		c.Later = urlFrom(c.Last + 1)
		c.Latest = pageURL("execution", "id", id, "period", period)
	}
}

func (m *monitor) newStepRow(run *runPage, call runCall) stepRow {
	row := stepRow{callName: run.parseCallName(call.name), Duration: formatElapsed(call.end.Sub(call.start)), IsRecovered: call.isRecovered}
	if row.Type == runformat.ChildKind {
		row.RewindTo = runformat.ChildStartKind.Call(row.Name)
	}
	if a := call.attempt; a != nil {
		row.Outcome = "in progress"
		row.Class = "open good"
		if a.Number > 1 {
			row.Outcome = "attempt " + strconv.Itoa(a.Number) + " in progress"
			row.Class = "open bad"
		}
		return row
	}
	if p := call.pending; p != nil {
		row.Outcome = "waiting"
		row.Class = "open"
		row.Attempts = p.Attempts
		if p.Attempts > 0 || p.Error != "" { // a postponed step has an error, but no attempt
			row.Outcome = "retrying"
			row.Class = "open bad"
			row.Error = p.Error
		}
		return row
	}
	cp := call.checkpoint
	row.Attempts = cp.Attempts
	row.Error = cp.Error
	row.Duration = formatElapsed(cp.Duration)
	row.RewindTo = cmp.Or(row.RewindTo, cp.Name)
	row.IsResolved = cp.Resolved
	switch cp.Kind {
	case "action":
		row.Outcome = outcomeStarted
	case "result", "keep":
		row.Outcome = "done"
		row.Class = "good"
	case "signal":
		row.Outcome = "received"
		row.Class = "good"
	case "error":
		row.Outcome = "failed"
		row.Class = "bad"
	case "timeout":
		row.Outcome = "timed out"
	default:
		row.Outcome = cp.Kind
	}
	waits := []runformat.CallKind{runformat.SleepKind, runformat.SignalKind, runformat.SelectKind}
	if row.Class == "good" && slices.Contains(waits, row.Type) { // draw finished waits paler, so that the steps stand out
		row.Class = "waited"
	}
	m.setValue(&row, run, cp)
	return row
}

// setAction adds the state and the input to the row of an action. Like setValue, it never decodes with a custom codec.
func (m *monitor) setAction(row *stepRow, run *runPage, d *flow.Description) {
	i := slices.IndexFunc(d.Actions, func(action flow.ActionInfo) bool { return action.Step == row.Name })
	if i < 0 || row.Type != runformat.StepKind && row.Type != runformat.ActionKind {
		return
	}
	row.Type = runformat.ActionKind
	row.Action = d.Actions[i]
	record := slices.IndexFunc(d.Checkpoints, func(cp flow.Checkpoint) bool { return cp.Name == runformat.ActionKind.Call(row.Name) })
	var input json.RawMessage
	if record >= 0 && !m.runs.hasCustomCodec && d.Checkpoints[record].Decode(&input) == nil {
		row.Input = m.newRunValueView(run.executionPage, Step, input)
	}
}

// setValue adds the stored result of a call to its row. With a custom codec, it shows no result, because the codec might decrypt data that
// the page should not reveal. The values of Select, Now and Version are still shown, because the engine always stores them as JSON. Decode
// fails if a checkpoint has no value.
func (m *monitor) setValue(row *stepRow, run *runPage, cp *flow.Checkpoint) {
	var winner string
	var value json.RawMessage
	switch {
	case row.Type == runformat.ChildStartKind, row.Type == runformat.ActionKind: // these checkpoints record only a start, and have no result
	case row.Type == runformat.SelectKind:
		if cp.Decode(&winner) == nil {
			row.Note = "chose " + winner
		}
	case row.Type == runformat.MapKind:
		if run.Summary.Status != runformat.Done { // the checkpoint records only the Map's start, so the Map may not have finished
			row.Outcome = outcomeStarted
		}
		if cp.Decode(&value) == nil {
			row.Note = "limit " + string(value)
		}
	case row.Type == runformat.NowKind:
		if ms := int64(0); cp.Decode(&ms) == nil {
			row.Note = timeView{shownTime: time.UnixMilli(ms)}.Exact()
		}
	case cp.Name == runformat.VersionCall:
		if cp.Decode(&value) == nil {
			row.Name = string(value)
		}
	case !m.runs.hasCustomCodec && cp.Decode(&value) == nil:
		row.Value = m.newRunValueView(run.executionPage, Step, value)
	}
}
