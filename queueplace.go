package mongostore

import (
	"cmp"
	"math/rand/v2"
	"sync"

	"github.com/execstore/mongostore/internal/document"
)

const (
	claimSpread = 64  // pages from the head of the queue over which competing claimers spread
	offHeadFor  = 5.0 // seconds after which a claimer returns to the head, so that the oldest work is not left
)

// queuePlace is where in the queue of due executions a claimer reads next. That is the head, until another
// claimer takes part of its page. It then skips a random number of pages and continues from there, so
// competing claimers seldom want the same executions. The zero value is the head.
type queuePlace struct {
	mu    sync.Mutex
	at    document.Line
	left  float64 // when it left the head, by the store's clock
	pages int     // a guess at the length of the queue, up to claimSpread; 0: none
}

// line is the next page.
func (q *queuePlace) line(now float64, limit int) document.Line {
	q.mu.Lock()
	defer q.mu.Unlock()
	if now-q.left > offHeadFor {
		q.at = document.Line{Shallow: q.at.Shallow}
	}
	q.at.Limit = limit
	return q.at
}

// move records what became of a page, and returns the next one.
func (q *queuePlace) move(now float64, read document.Line, page duePage, limit int) document.Line {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.at = q.next(read, page, limit)
	q.at.Shallow = page.shallow
	if read.From == 0 && read.Skip == 0 {
		q.left = now
	}
	q.at.Limit = limit
	return q.at
}

func (q *queuePlace) next(read document.Line, page duePage, limit int) document.Line {
	switch {
	case page.found == 0 && read.From == 0: // it has skipped past the end
		pages := read.Skip / limit / 2
		if read.Skip > 0 {
			q.pages = max(pages, 1)
		}
		return document.Line{Skip: pages * limit}
	case page.last || read.Backwards || len(page.locked) > 0: // the next query leaves out locked executions
		return document.Line{}
	case len(page.leases) < page.wanted:
		pages := cmp.Or(q.pages, claimSpread)
		q.pages = min(pages+1+pages/4, claimSpread)
		return document.Line{Skip: limit * (1 + rand.IntN(pages))}
	case read.From == 0 && read.Skip == 0, page.from == page.to: // equal times do not tell where to continue
		return document.Line{From: read.From, Skip: read.Skip}
	}
	return document.Line{From: page.to}
}
