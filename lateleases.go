package mongostore

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/document"
)

// lateLeases are the leases that the server may still grant, although their claim has timed out. Nobody
// would hold such a lease: it would hide due work until it expires, and then count as a crash.
type lateLeases struct {
	mu      sync.Mutex
	expires map[lateLease]time.Time
}

type lateLease struct{ execution, token string }

// current gives those that are still expected.
func (l *lateLeases) current() map[lateLease]time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.expires, func(_ lateLease, at time.Time) bool { return time.Now().After(at) })
	return maps.Clone(l.expires)
}

// expectLate notes executions that a claim with an unknown outcome has not leased so far.
func (s *Store) expectLate(token string, ids ...string) {
	s.late.mu.Lock()
	defer s.late.mu.Unlock()
	if s.late.expires == nil {
		s.late.expires = map[lateLease]time.Time{}
	}
	for _, id := range ids {
		s.late.expires[lateLease{id, token}] = time.Now().Add(2 * s.cfg.OpTimeout)
	}
}

// releaseLate releases the leases that were granted late, and reports whether there were any.
func (s *Store) releaseLate(ctx context.Context) (found bool, err error) {
	expected := s.late.current()
	var ids []string
	for l := range expected {
		ids = append(ids, l.execution)
	}
	slices.Sort(ids)
	docs, err := s.owedBy(ctx, slices.Compact(ids)...) // no command for no IDs
	var leases []*Lease
	for id, doc := range docs {
		token := document.LeaseOf(doc).Token
		if _, late := expected[lateLease{id, token}]; late {
			leases = append(leases, &Lease{ExecutionID: id, Token: token})
		}
	}
	if len(leases) > 0 {
		now := s.now() // the leases were never read, so they may be split
		_, err = s.handOver(ctx, leases, slices.Repeat([]handover{released(s.rules.Passing(), now, nil)}, len(leases)), now)
	}
	return len(leases) > 0, err
}
