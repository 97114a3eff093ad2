package monitor

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strconv"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/limits"
)

// checkForLimits reports whether the queue has ever had a limit. Callers read the limits' collections only if it has. Otherwise the pages
// of a queue without limits would fail for a database user who has no privilege on those collections.
func (m *monitor) checkForLimits(ctx context.Context) (bool, error) {
	if m.runs == nil || m.runs.limits == nil {
		return false, nil
	}
	if m.limitsExist.Load() {
		return true, nil
	}
	exist, err := m.runs.limits.Exists(ctx)
	if exist {
		m.limitsExist.Store(true)
	}
	return exist, err
}

// limitView is a limit in the list, or on its own page.
type limitView struct {
	*limits.Report
	Total  useRow
	PerKey string // the quota that the application declares for each key
}

// useRow shows a quota and how much of it is in use. The quota is either the limit's total quota or that of one key.
type useRow struct {
	Key                      string
	Quota                    string // the quota in effect
	IsOverridden             bool
	Holders, Starts, Waiting string // Starts is empty if the quota has no rate
	Oldest                   timeView
}

// limitPage is the page of one limit.
type limitPage struct {
	limitView
	DeclaredTotal string
	Keys          []useRow
	Pager         paginationLinks
	Idle          []limits.IdleHolder
	MoreIdle      int
	Holding       []holderRow
	MoreHolding   int
	TotalForm     quotaForm
	KeyForm       *quotaForm // overrides the quota of the key in the query parameter "key"; nil if there is none
	IsKeyUnused   bool       // the key of KeyForm is not in the report
}

// loadLimits lists the limits, or shows the one in the query parameter "name".
func (m *monitor) loadLimits(r *pageRequest) (loadedPage, error) {
	if name := r.query.Get("name"); name != "" {
		return m.loadLimit(r, unescapeFilterValue(name))
	}
	var reports []*limits.Report
	exist, err := m.checkForLimits(r.ctx)
	if exist {
		reports, err = m.runs.limits.Reports(r.ctx)
	}
	var rows []limitView
	for _, report := range reports {
		rows = append(rows, r.newLimitView(report))
	}
	return loadedPage{title: "Limits", templateData: rows}, m.explainLimitError(err)
}

func (m *monitor) loadLimit(r *pageRequest, name string) (loadedPage, error) {
	key := unescapeFilterValue(r.query.Get("key"))
	report, err := m.readLimit(r.ctx, name, key)
	if err != nil {
		return loadedPage{}, err
	}
	data := &limitPage{limitView: r.newLimitView(report)}
	if err := data.setKeyRows(r); err != nil {
		return loadedPage{}, err
	}
	if report.Declared != nil {
		data.DeclaredTotal = formatQuota(report.Declared.Total)
		data.TotalForm = newQuotaForm(report, "")
		if err := data.setKeyForm(key); err != nil {
			return loadedPage{}, err
		}
	}
	if report.Holders > 0 {
		idle, err := m.runs.limits.IdleHolders(r.ctx, name)
		if err != nil {
			return loadedPage{}, m.explainLimitError(err)
		}
		data.Idle = idle[:min(len(idle), rowsPerPage)]
		data.MoreIdle = len(idle) - len(data.Idle)
		if err := m.readHoldersOfFullKeys(r, data); err != nil {
			return loadedPage{}, err
		}
	}
	return loadedPage{title: "Limit " + escapeAndTruncateLine(name), templateName: "limit", templateData: data}, nil
}

func (m *monitor) readLimit(ctx context.Context, name string, wantedKeys ...string) (*limits.Report, error) {
	if reason := limits.NameProblem(name); reason != "" {
		return nil, invalidRequestError("The name of a limit " + reason + ".")
	}
	switch exist, err := m.checkForLimits(ctx); {
	case err != nil:
		return nil, err
	case !exist:
		return nil, errLimitNotFound
	}
	report, err := m.runs.limits.Report(ctx, name, wantedKeys...)
	return report, m.explainLimitError(err)
}

var errLimitNotFound = &pageError{
	Code: http.StatusNotFound, Title: "Limit not found",
	Text: "No engine has stored a limit of this name. If runs wait for it, start an engine that has it in Options.Limits.",
}

// explainLimitError returns an error page about a limit for ErrNotFound and ErrDamaged. The default pages for those errors would give
// advice about an execution.
func (m *monitor) explainLimitError(err error) error {
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return errLimitNotFound
	case errors.Is(err, mongostore.ErrDamaged):
		text := "Repair the limit first, with " + m.suggestCommand("limits repair", "NAME") + "."
		return &pageError{Code: http.StatusInternalServerError, Title: "Damaged limit", Text: text, Detail: err.Error()}
	}
	return err
}

func (r *pageRequest) newLimitView(report *limits.Report) limitView {
	v := limitView{Report: report, Total: r.newUseRow(report, report.Use)}
	_, v.Total.IsOverridden = report.Overrides[""]
	if report.Declared != nil {
		v.PerKey = formatQuota(report.Declared.PerKey)
	}
	return v
}

func (r *pageRequest) newUseRow(report *limits.Report, use limits.Use) useRow {
	row := useRow{Waiting: groupDigits(use.Waiting), Oldest: r.newTimeView(use.WaitingSince)}
	if report.IsCapped {
		row.Waiting += "+"
	}
	if report.Err == nil {
		row.Holders = groupDigits(use.Holders)
	}
	if report.Declared != nil {
		row.Quota = formatQuota(use.Quota)
	}
	if use.Quota.Rate > 0 {
		row.Starts = groupDigits(use.Starts)
	}
	return row
}

// setKeyRows shows one page of keys. The query parameter "after" is the number of keys to skip.
func (p *limitPage) setKeyRows(r *pageRequest) error {
	all := p.Report.Keys
	skipped := 0
	if after := r.query.Get("after"); after != "" {
		n, err := strconv.Atoi(after)
		if err != nil || n < 0 {
			return invalidRequestError(`The parameter "after" must be a number of keys.`)
		}
		skipped = min(n, len(all))
	}
	end := min(skipped+rowsPerPage, len(all))
	next := ""
	for _, k := range all[skipped:end] {
		row := r.newUseRow(p.Report, k.Use)
		_, isOverridden := p.Overrides[k.Key]
		row.Key = k.Key
		row.IsOverridden = isOverridden && k.Key != ""
		p.Keys = append(p.Keys, row)
	}
	if end < len(all) {
		next = strconv.Itoa(end)
	}
	p.Pager = newPaginationLinks(r, next, func(after string) string { return limitURL(p.Name, "after", after) })
	return nil
}

// setKeyForm adds the form that overrides the quota of a key. An unknown key gets a form too, with a note, so that an operator can set a
// quota before the key's first run.
func (p *limitPage) setKeyForm(key string) error {
	if key == "" {
		return nil
	}
	if reason := limits.NameProblem(key); reason != "" {
		return invalidRequestError("The key " + reason + ".")
	}
	p.IsKeyUnused = !slices.ContainsFunc(p.Report.Keys, func(k limits.KeyUse) bool { return k.Key == key })
	p.KeyForm = new(newQuotaForm(p.Report, key))
	return nil
}

// limitURL returns the URL of a limit's page. It applies escapeFilterValue to the name, because the page's forms submit the name again, and
// a browser would alter line breaks in it.
func limitURL(name string, pairs ...string) string {
	return pageURL("limits", append(pairs, "name", escapeFilterValue(name))...)
}
