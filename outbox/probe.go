package outbox

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/runner"
)

// A timeout cannot distinguish a lock from a slow server, but a write in a transaction can: it
// fails at once with a write conflict. A probe is such a write, in a transaction that is aborted.

const (
	maxProbes         = 32              // deliveries that one takeover probes individually
	concurrentProbes  = 2               // more would time out while they wait for a small pool's connections
	probeBudget       = 2 * time.Second // total time for starting probes; the claim's other leases are already running
	probeAbortTimeout = time.Minute     // the server's default transaction lifetime
)

var (
	errNotLocked     = errors.New("delivery is not locked")
	errAbortInFlight = errors.New("timed out aborting the transaction that checks for locked deliveries")
)

// probeResult lists free and locked deliveries. A delivery whose probe failed or was not sent is in neither
// field.
type probed struct {
	free   map[string]bool
	locked []string
}

// findLocked determines which deliveries are locked by an open transaction. It returns the first probe error,
// if any, but the result is valid either way.
func (s *Store) findLocked(ctx context.Context, ids []string) (probed, error) {
	if len(ids) > 1 { // if the server was merely slow, a single probe clears all deliveries
		switch locked, err := s.probe(ctx, ids); {
		case err != nil:
			return probed{}, err
		case !locked:
			return probed{free: setOf(ids)}, nil
		}
	}
	return s.probeEach(ctx, ids[:min(len(ids), maxProbes)])
}

// probeEach probes deliveries for locks individually, in order, until probeBudget is used up.
func (s *Store) probeEach(ctx context.Context, ids []string) (found probed, err error) {
	found.free = make(map[string]bool, len(ids))
	began := s.pace()
	for some := range slices.Chunk(ids, concurrentProbes) {
		locked, errs := make([]bool, len(some)), make([]error, len(some))
		runner.SideBySide(len(some), func(i int) { locked[i], errs[i] = s.probe(ctx, some[i:i+1]) })
		for i, id := range some {
			switch {
			case errs[i] != nil:
				err = cmp.Or(err, errs[i])
			case locked[i]:
				found.locked = append(found.locked, id)
			default:
				found.free[id] = true
			}
		}
		if ctx.Err() != nil || s.pace().Sub(began) >= probeBudget {
			break
		}
	}
	return found, err
}

// probeLocks reports whether any of the deliveries is locked. The probe holds their locks until it is
// aborted, so a slow abort continues in the background for as long as the server would keep those locks.
func (s *Store) probe(ctx context.Context, ids []string) (locked bool, err error) {
	var st *state
	err = s.once(ctx, func(ctx context.Context) error {
		st = stateOf(ctx, s)
		st.abortTimeout = probeAbortTimeout
		return cmp.Or(s.writeProbe(ctx, ids), errNotLocked)
	})
	switch {
	case mongox.HasCode(err, codeWriteConflict):
		return true, nil
	case !errors.Is(err, errNotLocked) && !errors.Is(err, mongo.ErrNoDocuments):
		return false, err
	case st.aborting != nil:
		return false, errAbortInFlight
	}
	return false, nil
}

func (s *Store) writeProbe(ctx context.Context, ids []string) error {
	change := kv("$set", kv("probe", true))
	if len(ids) == 1 {
		return s.deliveries.FindOneAndUpdate(ctx, kv("_id", ids[0]), change).Err()
	}
	_, err := s.deliveries.UpdateMany(ctx, kv("_id", in(ids)), change)
	return err
}
