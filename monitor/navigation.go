package monitor

import (
	"cmp"
	"context"
	"slices"
	"strings"
)

type navTab struct {
	Page, Name string
	Current    bool
}

func (m *monitor) navTabs(current string) (tabs []navTab) {
	hasExecutions := m.executionStore != nil
	listName := "Executions"
	if m.runs != nil {
		listName = "Runs"
	}
	add := func(isShown bool, page, name string) {
		if isShown {
			tabs = append(tabs, navTab{page, name, page == current})
		}
	}
	add(!m.isEmpty(), "overview", "Overview")
	add(hasExecutions, "executions", listName)
	add(!m.isEmpty(), "running", "In progress")
	add(hasExecutions, "stuck", "Stuck")
	add(hasExecutions, "dead", "Dead letters")
	add(m.schedulesExist.Load() || current == "schedules", "schedules", "Schedules")
	add(m.limitsExist.Load(), "limits", "Limits")
	add(m.outboxStore != nil, "outbox", "Outbox")
	return tabs
}

// checkForOptionalTabs checks whether the queue has limits or schedules, because navTabs shows those tabs only if it does. It ignores
// errors, which at worst hide a tab. The overview runs the same checks and reports their errors.
func (m *monitor) checkForOptionalTabs(ctx context.Context) {
	_, _ = m.checkForLimits(ctx)
	if m.runs == nil || !m.executionIndexesExist.Load() || m.schedulesExist.Load() {
		return
	}
	// Check at most once a minute. Otherwise a queue without schedules, which is the usual case, would run these queries for every page.
	// The overview has a check of its own, which runs on every load.
	if minute := m.now().Unix() / 60; m.schedulesCheckedInMinute.Swap(minute) != minute {
		schedules, _ := m.runs.queries.Schedules(ctx)
		m.noteSchedules(ctx, len(schedules))
	}
}

// noteSchedules records whether the queue has any schedule. fixed is the number of its schedules from Workflow.Schedule. If that is 0, the
// function checks for editable schedules.
func (m *monitor) noteSchedules(ctx context.Context, fixed int) {
	exist := fixed > 0
	if !exist {
		exist, _ = m.runs.queries.HasEditableSchedules(ctx)
	}
	m.schedulesExist.Store(exist)
}

// partSwitcher is the menu that links to the store and to each queue. Its URLs already have the parameter "queue".
type partSwitcher struct {
	Fixed, Queues []partLink
	CurrentQueue  string
	IsFolded      bool // the queues do not fit on one line, so the menu is collapsed
}

type partLink struct {
	Name, URL string
	Current   bool
}

// newPartSwitcher returns nil if there is nothing to switch to. current is nil on the pages that cover all parts.
func (s *site) newPartSwitcher(current *monitor) *partSwitcher {
	const maxUnfoldedQueues = 6
	if !s.hasOverview() {
		return nil
	}
	w := &partSwitcher{IsFolded: len(s.queues) > maxUnfoldedQueues}
	w.Fixed = []partLink{{"All", pageURL(sitePageName), current == nil}}
	for _, m := range s.parts() {
		link := partLink{m.shortName(), m.scoped(pageURL("overview")), m == current}
		if m.runs == nil {
			w.Fixed = append(w.Fixed, link)
			continue
		}
		w.Queues = append(w.Queues, link)
		if link.Current {
			w.CurrentQueue = link.Name
		}
	}
	return w
}

// shortName returns the name of m without the word "Queue", for places that list the queues under a heading.
func (m *monitor) shortName() string {
	switch {
	case m.runs == nil && m.outboxStore == nil:
		return "Store"
	case m.runs == nil && m.executionStore == nil:
		return "Outbox"
	case m.runs == nil:
		return "Store and outbox"
	}
	name := cmp.Or(m.runs.name, "(default)")
	if slices.ContainsFunc(m.site.queues, func(other *monitor) bool { return other != m && other.runs.name == m.runs.name }) {
		name += " in " + m.executionStore.Database().Name() + strings.TrimPrefix(m.runs.key, cmp.Or(m.runs.name, unnamedQueueKey))
	}
	if m.outboxStore != nil {
		name += " and outbox"
	}
	return name
}

// executionStoreName is like partName, but leaves out the outbox.
func (m *monitor) executionStoreName() string {
	if m.outboxStore == nil {
		return m.partName()
	}
	return strings.TrimSuffix(m.partName(), " and outbox")
}

func (m *monitor) executionNoun() string {
	if m.runs != nil {
		return "run"
	}
	return "execution"
}

func (m *monitor) partName() string {
	name := m.shortName()
	if m.runs == nil {
		return name
	}
	if rest, isDefault := strings.CutPrefix(name, "(default)"); isDefault {
		return "Default queue" + rest
	}
	return "Queue " + name
}

// databaseNames returns the names of the parts' databases. The pages show them, so that operators can tell several monitors apart.
func databaseNames(parts ...*monitor) string {
	var names []string
	add := func(name string) {
		if !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	for _, m := range parts {
		if m.executionStore != nil {
			add(m.executionStore.Database().Name())
		}
		if m.outboxStore != nil {
			add(m.outboxStore.Database().Name())
		}
	}
	return strings.Join(names, ", ")
}

func (m *monitor) databaseName() string {
	if m.runs != nil && m.runs.name != "" {
		return databaseNames(m) + ", queue " + m.runs.name
	}
	return databaseNames(m)
}
