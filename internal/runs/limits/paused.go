package limits

import (
	"context"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// The tickets of a paused workflow stay in the index, so that they keep their order. A query must read a ticket's run to exclude it. To
// spare the passes that work, a Server occasionally finds the oldest ticket that is not paused, and the passes skip all older entries.

// pausedWaiters says which waiters of a limit the passes skip. The zero value skips none.
type pausedWaiters struct {
	workflows   []string
	minTicketID string // when the Server last searched, each older waiter was unable to run
	searchAgain time.Time
}

const (
	// ticketWriteMargin allows for the time between the issue of a ticket and its commit. A later ticket waits for the next search.
	ticketWriteMargin = 2 * time.Second
	// minRestPerSearch keeps the searches of a long queue below a twentieth of the time.
	minRestPerSearch = 20
)

// findPausedWaiters reads the paused workflows. It confirms a known pause, or the pass that a resume has asked for could skip the resumed
// runs.
func (p *admissionPass) findPausedWaiters(ctx context.Context) (pausedWaiters, error) {
	workflows, err := p.limits.runStore.PausedDefinitions(ctx)
	if len(workflows) > 0 {
		workflows, err = p.limits.runStore.RereadPausedDefinitions(ctx)
	}
	if len(workflows) == 0 {
		p.pausedByLimit.Delete(p.limit.ID)
		return pausedWaiters{}, err
	}
	cached, _ := p.pausedByLimit.Load(p.limit.ID)
	paused, _ := cached.(pausedWaiters)
	if slices.Equal(paused.workflows, workflows) && p.now.Before(paused.searchAgain) {
		return paused, nil
	}
	paused = pausedWaiters{workflows: workflows}
	began := time.Now()
	oldest, err := p.limits.runStore.Find(ctx, oldestWaiterQuery(waiterFilter{limitName: p.limit.ID, paused: paused}))
	if err == nil { // otherwise the passes are only slower
		paused.minTicketID = NewTicketID(p.now.Add(-ticketWriteMargin))
		for _, doc := range oldest {
			paused.minTicketID = min(paused.minTicketID, rawbson.String(rawbson.LookupNested(doc, "tickets", "first")))
		}
	}
	paused.searchAgain = p.now.Add(max(sweepInterval, minRestPerSearch*time.Since(began)))
	p.pausedByLimit.Store(p.limit.ID, paused)
	return paused, nil
}

// oldestWaiterQuery returns the query for the run with the oldest ticket that matches f. It reads all waiters of the limit.
func oldestWaiterQuery(f waiterFilter) document.Query {
	first := indexes.Ascending("tickets.first")
	q := f.query(1, false)
	q.Fields = first
	q.Sort = first
	return q
}
