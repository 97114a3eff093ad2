package monitor

import (
	"cmp"
	"context"

	"github.com/execstore/mongostore/internal/admin"
)

// siteOverviewPage is the first page of a site with several parts.
type siteOverviewPage struct {
	Headline      string
	Findings      findingList
	Parts         []partRow
	PausableParts []partLink
	Charts        *finishedCharts // nil if no queue's counts of finished runs could be read
}

type partRow struct {
	*overviewPage
	Name, URL            string
	IsQueue, HasFigures  bool
	Stuck, Dead, Backlog int // of the execution store and the outbox together
}

func (m *monitor) newPartRequest(ctx context.Context) *pageRequest {
	return &pageRequest{ctx: ctx, now: m.now(), showsRuns: m.runs != nil}
}

func (s *site) loadOverview(r *pageRequest) (loadedPage, error) {
	parts := s.parts()
	data := new(siteOverviewPage)
	summaries := make([]overviewPage, len(parts))
	errs := callConcurrently(len(parts), func(i int) error { return parts[i].readSummary(r.ctx, &summaries[i]) })
	page := loadedPage{title: "Overview", templateName: "site", templateData: data}
	retrying := 0
	for i, m := range parts {
		summary := &summaries[i]
		problem := summary.OutboxError
		if errs[i] != nil {
			problem = toPageError(errs[i])
			summary.Findings.addPartError(m, problem)
		}
		if problem != nil { // otherwise a health check of this page would get status 200 although a store or queue is unreadable
			page.httpStatus = cmp.Or(page.httpStatus, problem.Code)
		}
		for _, f := range summary.Findings {
			f.Part = m.partName()
			f.URL = m.scoped(cmp.Or(f.URL, pageURL("overview")))
			data.Findings = append(data.Findings, f)
		}
		data.Parts = append(data.Parts, m.newPartRow(summary, problem == nil))
		if m.runs != nil || m.outboxStore != nil {
			data.PausableParts = append(data.PausableParts, partLink{Name: m.partName(), URL: m.scoped(pageURL("pauses"))})
		}
		retrying += summary.Failures.Retrying
	}
	data.Findings.addUnshownParts(r.ctx, "that store")
	data.Findings.sort()
	data.Headline = data.Findings.quietHeadline(retrying)
	if n := len(data.Findings.Problems()); n > 0 {
		data.Headline = pluralize(n, "problem needs", "problems need") + " attention"
	}
	data.Charts = newSiteCharts(r, parts, summaries)
	return page, nil
}

// readSummary reads the findings and counts of m for the site's overview. It returns an error only if the execution store fails, and reads
// the outbox even then. It stores an error of the outbox in data.OutboxError.
func (m *monitor) readSummary(ctx context.Context, data *overviewPage) (err error) {
	r := m.newPartRequest(ctx)
	if m.executionStore != nil {
		err = m.readExecutionFindings(r, data)
	}
	m.readOutboxFindings(r, data)
	return err
}

func (l *findingList) addPartError(m *monitor, p *pageError) {
	subject := "The store"
	alternative := " If the application has only queues, it passes nil as the store to monitor.New."
	if m.runs != nil {
		subject = "The queue"
		alternative = ""
	}
	if p.Title == notSetUpTitle {
		l.add(urgencyUnreadable, subject+" is not set up", "", p.Text+alternative)
	} else {
		l.addUnreadable(subject, "", p)
	}
}

// addUnshownParts adds a note if `mongostore monitor` could not read a store or list the queues. The command passes those facts in ctx.
// Without the note, the page could claim that nothing is stuck.
func (l *findingList) addUnshownParts(ctx context.Context, unreadableName string) {
	if collection := admin.UnreadableStore(ctx); collection != "" {
		text := "The database user may not read " + escapeAndTruncateLine(collection) + ", so " + unreadableName + " is not shown if it exists"
		l.add(urgencyUnchecked, text, "", "")
	}
	if reason := admin.UnlistedQueues(ctx); reason != "" {
		l.add(urgencyUnchecked, "The queues could not be listed, so some may be missing", "", escapeAndTruncate(collapseSpaces(reason), 1000))
	}
}

func (m *monitor) newPartRow(summary *overviewPage, hasFigures bool) partRow {
	row := partRow{
		overviewPage: summary, Name: m.partName(), URL: m.scoped(pageURL("overview")), IsQueue: m.runs != nil, HasFigures: hasFigures,
		Stuck: summary.stuckCount + summary.Failures.Failing, Dead: int(summary.Stats.Dead), Backlog: int(summary.Stats.Due),
	}
	if summary.Handlers != nil {
		row.Dead += summary.Handlers.Dead
		for _, h := range summary.Handlers.Rows {
			row.Backlog += h.Due
		}
	}
	return row
}

// IsBacklogPartial reports whether Backlog may be too low, so that the page must add a "+". It is false above maxDisplayedCount, because
// the formatted count then already ends in "+".
func (row partRow) IsBacklogPartial() bool {
	isCut := row.Stats.Due >= maxDisplayedCount && !row.StatsComplete || row.Handlers != nil && row.Handlers.Next != ""
	return isCut && row.Backlog <= maxDisplayedCount
}

func newSiteCharts(r *pageRequest, parts []*monitor, summaries []overviewPage) *finishedCharts {
	var charts *finishedCharts
	var missing []string
	for i, m := range parts {
		switch finished := summaries[i].finished; {
		case finished != nil:
			charts = cmp.Or(charts, newFinishedCharts(r.now))
			charts.add(*finished)
		case m.runs != nil:
			missing = append(missing, m.shortName())
		}
	}
	if charts != nil {
		charts.MissingQueues = missing
	}
	return charts
}
