package monitor

import (
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"strconv"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// periodRow is an ended period of a run.
type periodRow struct {
	flow.Period
	URL            string
	Started, Ended timeView
}

// periodPage shows the input and the steps of one ended period. It has no forms.
type periodPage struct {
	*runPage
	Shown   periodRow
	Missing int // the number of the period's checkpoints that have been deleted

	LacksInput bool
}

func newPeriodRows(r *pageRequest, d *flow.Description) (rows []periodRow) {
	for _, p := range slices.Backward(d.EndedPeriods) {
		url := pageURL("execution", "id", d.Summary.ID, "period", strconv.Itoa(p.Number))
		rows = append(rows, periodRow{p, url, r.newTimeView(p.StartedAt), r.newTimeView(p.EndedAt)})
	}
	return rows
}

var errPeriodNotKept = &pageError{Code: http.StatusNotFound, Title: "Period not found", Text: "The run has kept no such ended period."}

// loadPeriod loads the ended period whose number is in the query parameter "period".
func (m *monitor) loadPeriod(r *pageRequest, page loadedPage, execution *executionPage) (loadedPage, error) {
	number, err := strconv.Atoi(r.query.Get("period"))
	if err != nil {
		return page, invalidRequestError(`The parameter "period" must be a number.`)
	}
	d, err := m.runs.engine.DescribePeriod(r.ctx, execution.ID, number)
	if errors.Is(err, mongostore.ErrNotFound) {
		return page, errPeriodNotKept
	} else if err != nil {
		return page, err
	}
	p := &periodPage{runPage: &runPage{executionPage: execution, Periods: newPeriodRows(r, d)}, Missing: d.MissingCheckpoints}
	i := slices.IndexFunc(p.Periods, func(row periodRow) bool { return row.Number == number })
	if i < 0 {
		return page, errPeriodNotKept
	}
	p.Shown = p.Periods[i]
	p.Summary.DefinitionID = p.Shown.Workflow // the run may have moved since, and Payload.Type must match the period's values
	p.EndedPeriod = r.query.Get("period")
	p.HidesValues = m.runs.hasCustomCodec
	m.setPeriodInput(p, d)
	if p.Family, err = m.readFamily(r, p.ID, p.Stored.ChildQueues); err != nil {
		return page, err
	}
	page.templateName = "run_period"
	page.templateData = p
	p.Chart, err = m.newStepChart(r, p.runPage, d)
	return page, err
}

// setPeriodInput sets the input of an ended period. With a custom codec it sets none, because the codec might decrypt data that the page
// should not reveal.
func (m *monitor) setPeriodInput(p *periodPage, d *flow.Description) {
	if p.HidesValues {
		return
	}
	var input json.RawMessage
	p.LacksInput = errors.Is(d.DecodeInput(&input), mongostore.ErrNotFound)
	p.Input = m.newRunValueView(p.executionPage, Input, input)
}
