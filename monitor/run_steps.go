package monitor

import (
	"cmp"
	"encoding/json"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore/flow"
)

// stepChart is one page of a run's calls, in start order and on one time axis.
type stepChart struct {
	Rows               []stepRow
	Axis               timeAxis
	Start              timeView
	First, Last, Total int    // the rows' numbers from 1, and the number of calls on all pages
	Oldest, Earlier    string // URLs of other pages; empty if there is none
	Later, Latest      string
}

type stepRow struct {
	callName
	Outcome  string // in words
	Class    string // the CSS class of the bar
	Attempts int
	Error    string
	Start    timeView
	Duration string
	Bar      axisRange
	Value    payloadView
}

// runCall is a checkpoint or a pending call. Exactly one of the two is set.
type runCall struct {
	period
	checkpoint *flow.Checkpoint
	pending    *flow.Pending
}

// callsInStartOrder returns the calls to draw on a run's time axis. It leaves out the call that started a child
// successfully, because the child has a row of its own.
func callsInStartOrder(d *flow.Description, now time.Time) (calls []runCall) {
	names := map[string]bool{}
	for i, cp := range d.Checkpoints {
		// At is in whole milliseconds. A finer Duration could make a step start before its predecessor.
		calls = append(calls, runCall{period: period{cp.At.Add(-cp.Duration.Truncate(time.Millisecond)), cp.At}, checkpoint: &d.Checkpoints[i]})
		names[cp.Name] = true
	}
	for i, call := range d.Pending {
		since := call.Since.Truncate(time.Millisecond)
		calls = append(calls, runCall{period: period{since, since.Add(max(now.Sub(since), 0))}, pending: &d.Pending[i]})
		names[call.Name] = true
	}
	calls = slices.DeleteFunc(calls, func(c runCall) bool {
		return c.checkpoint != nil && c.checkpoint.Kind == "result" && names[childCallOf(c.checkpoint.Name)]
	})
	slices.SortStableFunc(calls, func(a, b runCall) int { return a.start.Compare(b.start) })
	return calls
}

// childCallOf maps the call "start ID" to the call "child ID", which waits for that child. For other calls it returns "".
func childCallOf(name string) string {
	if id, ok := strings.CutPrefix(name, "start "); ok {
		return "child " + id
	}
	return ""
}

// newStepChart shows the latest calls, or those from the number in the query parameter "from".
func (m *monitor) newStepChart(r *pageRequest, run *executionPage, d *flow.Description) (stepChart, error) {
	calls := callsInStartOrder(d, r.now)
	latest := max(len(calls)-rowsPerPage, 0) + 1
	first, err := strconv.Atoi(cmp.Or(r.query.Get("from"), strconv.Itoa(latest)))
	if err != nil || first < 1 {
		return stepChart{}, &pageError{Code: http.StatusBadRequest, Title: "Invalid request", Text: `The parameter "from" must be a positive number.`}
	}
	if first > len(calls) { // ContinueAsNew may have removed the calls
		first = latest
	}
	chart := stepChart{First: first, Last: min(first-1+rowsPerPage, len(calls)), Total: len(calls)}
	chart.setPageLinks(run.ID)
	calls = calls[chart.First-1 : chart.Last]
	if len(calls) == 0 {
		return chart, nil
	}
	var periods []period
	for _, call := range calls {
		periods = append(periods, call.period)
	}
	chart.Axis, chart.Start = newTimeAxis(periods), r.newTimeView(calls[0].start)
	for _, call := range calls {
		row := m.newStepRow(run, call)
		row.Start, row.Bar = r.newTimeView(call.start), chart.Axis.bar(call.period)
		chart.Rows = append(chart.Rows, row)
	}
	return chart, nil
}

func (c *stepChart) setPageLinks(id string) {
	urlFrom := func(first int) string { return pageURL("execution", "id", id, "from", strconv.Itoa(first)) }
	if c.First > 1 {
		c.Oldest, c.Earlier = urlFrom(1), urlFrom(max(c.First-rowsPerPage, 1))
	}
	if c.Last < c.Total {
		c.Later, c.Latest = urlFrom(c.Last+1), pageURL("execution", "id", id)
	}
}

func (m *monitor) newStepRow(run *executionPage, call runCall) stepRow {
	if p := call.pending; p != nil {
		row := stepRow{callName: run.parseCallName(p.Name), Outcome: "waiting", Class: "open", Attempts: p.Attempts, Duration: formatElapsed(call.end.Sub(call.start))}
		if p.Attempts > 0 {
			row.Outcome, row.Class, row.Error = "retrying", "open bad", p.Error
		}
		return row
	}
	cp := call.checkpoint
	row := stepRow{callName: run.parseCallName(cp.Name), Attempts: cp.Attempts, Error: cp.Error, Duration: formatElapsed(cp.Duration)}
	switch cp.Kind {
	case "result":
		row.Outcome, row.Class = "done", "good"
	case "signal":
		row.Outcome, row.Class = "received", "good"
	case "error":
		row.Outcome, row.Class = "failed", "bad"
	case "timeout":
		row.Outcome = "timed out"
	default:
		row.Outcome = cp.Kind
	}
	m.setValue(&row, run, cp)
	return row
}

// setValue never decodes with a custom codec, which may decrypt. The values of Select and Version are the engine's own, and
// always JSON. Decode fails if there is no value.
func (m *monitor) setValue(row *stepRow, run *executionPage, cp *flow.Checkpoint) {
	var winner string
	var value json.RawMessage
	switch {
	case row.Type == "start": // its value only marks the child as attached
	case row.Type == "select":
		if cp.Decode(&winner) == nil {
			row.Note = "chose " + winner
		}
	case row.Type == "map":
		if cp.Decode(&value) == nil {
			row.Note = "limit " + string(value)
		}
	case row.Type == "version":
		if cp.Decode(&value) == nil {
			row.Name = string(value)
		}
	case !m.runs.hasCustomCodec && cp.Decode(&value) == nil:
		row.Value = m.newRunValueView(run, Step, value)
	}
}
