package mongostore

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/runner"
)

// finisher hands over many leases in one command.
type finisher struct {
	runner.Combiner[finishing]
	store *Store
}

type finishing struct {
	ctx      context.Context // ends when the relay has to return
	lease    *Lease
	handover handover
	done     func(err error)
}

// finishBatch is how many leases one command hands over.
const finishBatch = 200

func (f *finisher) init(s *Store) { f.store, f.Send, f.Most = s, f.send, finishBatch }

// finish hands l over, and calls done with the error, a *LeaseLostError too.
func (f *finisher) finish(ctx context.Context, l *Lease, h handover, done func(err error)) {
	f.Add(finishing{ctx, l, h, done})
}

func (f *finisher) send(all []finishing) {
	leases, hs := make([]*Lease, 0, len(all)), make([]handover, 0, len(all))
	for _, one := range all {
		leases, hs = append(leases, one.lease), append(hs, one.handover)
	}
	ctx, cancel := context.WithTimeout(outside(all[len(all)-1].ctx), max(f.store.cfg.OpTimeout/4, f.store.lockTimeout()))
	lost, err := f.store.handOver(ctx, leases, hs, f.store.now())
	cancel()
	if mongo.IsTimeout(err) {
		go f.sendEach(all)
		return
	}
	gone := make(map[*Lease]bool, len(lost))
	for _, l := range lost {
		gone[l] = true
	}
	for _, one := range all {
		if gone[one.lease] {
			one.done(&LeaseLostError{IDs: []string{one.lease.ExecutionID}})
		} else {
			one.done(err)
		}
	}
}

// sendEach is for a batch that took long, and lets the next one go: a transaction of the user's may hold
// up one execution.
func (f *finisher) sendEach(all []finishing) {
	ctx, cancel := f.store.bounded(outside(all[len(all)-1].ctx))
	defer cancel()
	runner.SideBySide(len(all), func(i int) {
		one := all[i]
		done, err := f.store.handOverAlone(ctx, one.lease, one.handover, f.store.now())
		if err == nil && !done {
			err = &LeaseLostError{IDs: []string{one.lease.ExecutionID}}
		}
		one.done(err)
	})
}
