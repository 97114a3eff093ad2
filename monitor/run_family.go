package monitor

import (
	"cmp"
	"slices"

	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// The size limits of the tree of descendants on a run's page.
const (
	maxFamilyDepth        = 4
	maxFamilyRows         = 60
	maxShownChildren      = 20
	maxShownGrandchildren = 5  // the maximum shown children of each descendant
	familyBatchSize       = 50 // the maximum runs in one query for grandchildren and later generations
)

// family holds the descendants of a run in all queues of the site.
type family struct {
	Root         *relative
	UnreadQueues []string // the queues that could not be searched
	AbsentQueues []string // the queues that may hold children, but that the monitor does not show

	page      *monitor
	queues    []*monitor
	found     []*relative // all descendants that were read, including those that the tree does not show
	byID      map[relativeID]*relative
	shownRows int
	isPartial bool // there may be more descendants than found holds
}

type relativeID struct {
	queue *monitor
	id    string
}

// relative is a node of a family: the page's run, or one of its descendants.
type relative struct {
	runquery.Row
	runLink
	Duration  string
	IsFailing bool
	Shown     []*relative       // the children that the tree shows
	Omitted   []omittedChildren // counts the other children, with one element for each queue

	queue    *monitor
	parent   *relative
	children []*relative
	cutShort []*monitor // the queues in which a query limit may have left some of the run's children unread
	isShown  bool
}

// runLink leads to a run that may be in another queue.
type runLink struct {
	Run   string
	URL   string // empty if the site lacks the queue
	Queue string // such as "queue billing"; empty for the page's own queue
}

type omittedChildren struct {
	Count     int
	IsAtLeast bool
	Queue     string // as in runLink
	URL       string
}

func describeQueueName(name string) string {
	if name == "" {
		return "the default queue"
	}
	return "queue " + name
}

// linkToQueue returns a link to address, a result of pageURL, in the named queue. That queue is m's own or a sibling of it. The link has no
// URL if the site does not show the queue.
func (m *monitor) linkToQueue(queue, address string) runLink {
	if queue == m.runs.name {
		return runLink{URL: address}
	}
	link := runLink{Queue: describeQueueName(queue)}
	if other := m.sibling(queue); other != nil {
		link.URL = other.foreignURL(address)
	}
	return link
}

func (m *monitor) linkToRun(queue, id string) runLink {
	link := m.linkToQueue(queue, pageURL("execution", "id", id))
	link.Run = id
	return link
}

// readFamily reads the descendants of a run, one generation at a time. It reads one generation more than the tree shows, so that the
// deepest rows can say how many children they have.
func (m *monitor) readFamily(r *pageRequest, id string, childQueues []string) (*family, error) {
	f := &family{Root: &relative{runLink: runLink{Run: id}, queue: m, isShown: true}, page: m, queues: []*monitor{m}}
	f.byID = map[relativeID]*relative{{m, id}: f.Root}
	for _, other := range m.site.queues {
		if other.runs.name != m.runs.name && m.sibling(other.runs.name) == other {
			f.queues = append(f.queues, other)
		}
	}
	for _, name := range slices.Compact(slices.Sorted(slices.Values(childQueues))) {
		if m.sibling(name) == nil {
			f.AbsentQueues = append(f.AbsentQueues, describeQueueName(name))
		}
	}
	parents := []*relative{f.Root}
	for depth := 1; len(parents) > 0; depth++ {
		if depth > maxFamilyDepth+1 {
			f.isPartial = true
			break
		}
		start := len(f.found)
		for _, queue := range f.queues {
			if err := f.searchQueue(r, queue, parents); err != nil {
				return nil, err
			}
		}
		f.chooseShown(parents, depth)
		parents = f.found[start:]
	}
	return f, nil
}

// searchQueue adds the children of parents that one queue holds. It returns an error only for the page's own queue. Another queue that
// fails is added to f.UnreadQueues, so that the run's page still loads.
func (f *family) searchQueue(r *pageRequest, queue *monitor, parents []*relative) error {
	name := describeQueueName(queue.runs.name)
	if slices.Contains(f.UnreadQueues, name) {
		return nil
	}
	err := queue.requireRunsReady(r.ctx)
	for _, home := range f.queues {
		var shown, hidden []string
		for _, p := range parents {
			if p.queue == home && p.isShown {
				shown = append(shown, p.Run)
			} else if p.queue == home {
				hidden = append(hidden, p.Run)
			}
		}
		if err == nil {
			err = f.readChildrenOfEach(r, queue, home, shown)
		}
		if err == nil && len(hidden) > 0 { // the tree does not show these parents, but their children are needed to find blocked descendants
			_, err = f.readChildren(r, queue, home, hidden, max(maxDisplayedCount-len(f.found), 1))
		}
	}
	if err != nil && queue != f.page {
		f.UnreadQueues = append(f.UnreadQueues, name)
		err = nil
	}
	return err
}

// readChildrenOfEach reads the children of parents in batches, sorted by parent. If one parent's children fill a whole batch, it skips the
// rest of them and continues with the next parent. Otherwise a parent with thousands of children would hide the children of all later
// parents.
func (f *family) readChildrenOfEach(r *pageRequest, queue, home *monitor, parents []string) error {
	limit := familyBatchSize
	if len(f.Root.Shown) == 0 { // only the root has no shown children yet, and its children are read in one large batch
		limit = maxDisplayedCount + 1
	}
	for slices.Sort(parents); len(parents) > 0; {
		last, err := f.readChildren(r, queue, home, parents, limit)
		if last == "" || err != nil {
			return err
		}
		i := slices.Index(parents, last)
		// The next query starts again at the parent whose children the limit has cut off. If that is the first parent, the same
		// query would repeat forever, so mark its list of children as incomplete and go on with the second parent.
		if i <= 0 {
			p := f.byID[relativeID{home, parents[0]}]
			p.cutShort = append(p.cutShort, queue)
			f.isPartial = true
			i = 1
		}
		parents = parents[i:]
	}
	return nil
}

// readChildren adds up to limit children of parents to f. The children are in queue, and the parents are in home. If there may be more
// children, it returns the ID of the parent at which the result ended.
func (f *family) readChildren(r *pageRequest, queue, home *monitor, parents []string, limit int) (last string, _ error) {
	rows, err := queue.runs.queries.Children(r.ctx, parents, limit)
	if err != nil {
		return "", err
	}
	if len(rows) == limit {
		last = cmp.Or(rows[limit-1].ParentID, parents[0]) // a damaged run has no ParentID
		// The caller reads only one batch for the parents that the tree does not show, so a full batch means that f may lack descendants.
		f.isPartial = f.isPartial || !f.byID[relativeID{home, parents[0]}].isShown
	}
	own, err := queue.runs.queries.WithParentIn(r.ctx, home.runs.name, rows)
	if err != nil {
		return "", err
	}
	for _, row := range rows {
		// A damaged run has no ParentID, so its parent is known only if the query had just one.
		if row.Err != nil && len(parents) == 1 && queue == home {
			row.ParentID = parents[0]
			own = append(own, row)
		}
	}
	for _, row := range own {
		f.add(r, queue, f.byID[relativeID{home, row.ParentID}], row)
	}
	return last, nil
}

func (f *family) add(r *pageRequest, queue *monitor, parent *relative, row runquery.Row) {
	id := relativeID{queue, row.ID}
	if parent == nil || f.byID[id] != nil { // reused IDs can make the parents form a cycle, so add each run only once
		return
	}
	child := &relative{
		Row: row, runLink: f.page.linkToRun(queue.runs.name, row.ID), queue: queue, parent: parent,
		Duration: formatRunDuration(row.StartedAt, row.FinishedAt, r.now), IsFailing: row.Failure.IsStuck(r.now),
	}
	f.byID[id] = child
	f.found = append(f.found, child)
	parent.children = append(parent.children, child)
}

// chooseShown selects the children that the tree shows, in the order of rank. It takes one child from each parent in turn until the tree is
// full. Otherwise the children of the first parents could use up all rows, and the later parents would show none.
func (f *family) chooseShown(parents []*relative, depth int) {
	parents = slices.DeleteFunc(slices.Clone(parents), func(p *relative) bool { return !p.isShown })
	perParent := maxShownGrandchildren
	if depth == 1 {
		perParent = maxShownChildren
	}
	for _, p := range parents {
		slices.SortStableFunc(p.children, func(a, b *relative) int { return cmp.Or(a.rank()-b.rank(), a.StartedAt.Compare(b.StartedAt)) })
	}
	for i := 0; i < perParent && depth <= maxFamilyDepth; i++ {
		for _, p := range parents {
			if i < len(p.children) && f.shownRows < maxFamilyRows {
				p.children[i].isShown = true
				p.Shown = append(p.Shown, p.children[i])
				f.shownRows++
			}
		}
	}
	for _, p := range parents {
		slices.SortFunc(p.Shown, func(a, b *relative) int { return cmp.Or(a.StartedAt.Compare(b.StartedAt), cmp.Compare(a.Run, b.Run)) })
		f.noteOmitted(p)
	}
}

func (f *family) noteOmitted(p *relative) {
	for _, queue := range f.queues {
		link := f.page.linkToQueue(queue.runs.name, pageURL("executions", "parent", escapeFilterValue(p.Run)))
		omitted := omittedChildren{IsAtLeast: slices.Contains(p.cutShort, queue), Queue: link.Queue, URL: link.URL}
		for _, child := range p.children {
			if child.queue == queue && !child.isShown {
				omitted.Count++
			}
		}
		if omitted.Count > 0 {
			p.Omitted = append(p.Omitted, omitted)
		}
	}
}

// rank orders children by how likely an operator is to need them: blocked or damaged runs first, then failed, unfinished and other runs.
func (c *relative) rank() int {
	switch {
	case c.isBlocked() || c.Err != nil:
		return 0
	case c.Status == runformat.Failed:
		return 1
	case !c.IsFinished():
		return 2
	}
	return 3
}

func (c *relative) isBlocked() bool {
	return c.Failure != nil || c.IsDeadLettered || !c.PausedAt.IsZero()
}

// Problem returns the run's error, or that of its last attempt.
func (c *relative) Problem() string {
	switch {
	case c.Err != nil:
		return describeDamage(c.Err)
	case c.Failure != nil:
		return c.Failure.Error
	case c.Status == runformat.Failed:
		return c.Outcome
	}
	return ""
}

// linkToChild returns the link to a child of the root. The link has no URL if the child is in no queue that the monitor shows.
func (f *family) linkToChild(id string) runLink {
	for _, queue := range f.queues {
		if child := f.byID[relativeID{queue, id}]; child != nil && child.parent == f.Root {
			return child.runLink
		}
	}
	if len(f.Root.cutShort) > 0 {
		return f.page.linkToRun(f.Root.cutShort[0].runs.name, id)
	}
	return runLink{Run: id}
}
