package mongostore

import (
	"math/rand/v2"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/document"
)

const (
	claimSpread = 32          // pages from the head of the queue over which competing claimers spread
	offHeadFor  = time.Second // after which a claimer returns to the head, so that the oldest work is not left
)

// queuePlace is where in the queue of due executions a claimer reads next. That is the head, until another
// claimer takes part of its page. It then skips a random number of pages and continues from there, so
// competing claimers seldom want the same executions. The zero value is the head.
type queuePlace struct {
	mu   sync.Mutex
	at   document.Line
	left time.Time // when it left the head
}

// line is the next page.
func (q *queuePlace) line(limit int) document.Line {
	q.mu.Lock()
	defer q.mu.Unlock()
	if time.Since(q.left) > offHeadFor {
		q.at = document.Line{}
	}
	q.at.Limit = limit
	return q.at
}

// move records what became of a page, and returns the next one.
func (q *queuePlace) move(read document.Line, page duePage, limit int) document.Line {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.at = nextPlace(read, page, limit)
	if read.From == 0 && read.Skip == 0 {
		q.left = time.Now()
	}
	q.at.Limit = limit
	return q.at
}

func nextPlace(read document.Line, page duePage, limit int) document.Line {
	switch {
	case page.found == 0 && read.From == 0: // it has skipped past the end
		return document.Line{Skip: read.Skip / limit / 2 * limit}
	case page.last || read.Backwards || len(page.locked) > 0: // the next query leaves out locked executions
		return document.Line{}
	case len(page.leases) < page.wanted:
		return document.Line{Skip: limit * (1 + rand.IntN(claimSpread))}
	case read.From == 0 && read.Skip == 0, page.from == page.to: // equal times do not tell where to continue
		return document.Line{From: read.From, Skip: read.Skip}
	}
	return document.Line{From: page.to}
}
