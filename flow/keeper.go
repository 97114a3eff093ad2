package flow

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runlog"
	"github.com/execstore/mongostore/internal/wait"
)

// While one branch works, its siblings take and free slots. The activation's keeper commits their tickets and reads their
// admissions in the background. It also reads a cancellation while an interruptible step runs.

type keeper struct {
	wake          chan struct{}
	quit          context.CancelFunc
	done          chan struct{}
	storedVersion atomic.Int64 // a version that the run is known to have reached
	isDeleted     atomic.Bool  // a poll has not found the run
}

const (
	// keeperDelay lets branches share a commit, and saves it if the activation is about to end.
	keeperDelay      = 2 * time.Millisecond
	keeperRetryDelay = 100 * time.Millisecond
	// slotPollInterval is how soon a parked branch notices that another process has admitted its ticket.
	slotPollInterval = 50 * time.Millisecond
	// interruptPollInterval is how soon an interruptible step notices that another engine has cancelled its run.
	interruptPollInterval = time.Second
)

// wakeKeeper starts the keeper, or makes it check the tickets again.
func (a *activation) wakeKeeper() {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if a.keeper == nil && !a.hasStoppedKeeper {
		ctx, quit := context.WithCancel(a.ctx)
		a.keeper = &keeper{wake: make(chan struct{}, 1), quit: quit, done: make(chan struct{})}
		go a.keep(ctx, a.keeper)
	}
	if a.keeper != nil {
		a.keeper.signal()
	}
}

func (k *keeper) signal() { wait.TrySend(k.wake, struct{}{}) }

// stopKeeper waits for a commit that the keeper has begun.
func (a *activation) stopKeeper() {
	var k *keeper
	if a.locked(func() { k, a.hasStoppedKeeper = a.keeper, true }); k != nil {
		k.quit()
		<-k.done
	}
}

func (a *activation) keep(ctx context.Context, k *keeper) {
	defer close(k.done)
	defer a.keepers.add(a, k)()
	var backoff mongox.Backoff
	for {
		select {
		case <-k.wake:
		case <-ctx.Done():
		}
		if !wait.For(ctx, keeperDelay) || ctx.Err() != nil {
			return
		}
		err := a.saveTickets()
		if err == nil && (k.isDeleted.Swap(false) || k.storedVersion.Load() > a.latest().Version) {
			_, err = a.refresh()
		}
		switch {
		case errors.Is(err, runlog.ErrRunEnded):
			a.fail(err)
			return
		case errors.Is(err, mongostore.ErrLeaseLost), errors.Is(err, mongostore.ErrTooLarge): // the final commit handles these
			a.windDown()
			return
		case err != nil:
			backoff.Wait(ctx, err, keeperRetryDelay)
			k.signal()
		}
	}
}

// keepers holds the keepers of an engine, and notifies them when their runs have changed. One command polls for all of them.
type keepers struct {
	mu          sync.Mutex
	byRun       map[string]keptRun
	stopPolling context.CancelFunc // nil while byRun is empty
}

type keptRun struct {
	*activation
	keeper *keeper
}

func (w *keepers) add(a *activation, k *keeper) (remove func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.byRun = withKey(w.byRun, a.id.Run, keptRun{a, k}); w.stopPolling == nil {
		var ctx context.Context
		ctx, w.stopPolling = context.WithCancel(context.Background())
		go w.poll(ctx, a.queue)
	}
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.byRun[a.id.Run].keeper == k {
			delete(w.byRun, a.id.Run)
		}
		if len(w.byRun) == 0 && w.stopPolling != nil {
			w.stopPolling()
			w.stopPolling = nil
		}
	}
}

func (w *keepers) poll(ctx context.Context, q *queue) {
	var backoff mongox.Backoff
	for interruptsPolledAt := time.Now(); wait.For(ctx, slotPollInterval); {
		pollsInterrupts := time.Since(interruptsPolledAt) >= interruptPollInterval
		if pollsInterrupts {
			interruptsPolledAt = time.Now()
		}
		if ids := w.runsToPoll(pollsInterrupts); len(ids) > 0 {
			versions, err := q.readVersions(context.WithoutCancel(ctx), ids) // a cancelled command would close its connection
			for _, id := range ids {
				if version, exists := versions[id]; exists {
					w.noteVersion(id, version)
				} else if err == nil {
					w.noteDeleted(id)
				}
			}
			backoff.Wait(ctx, err, 0)
		}
	}
}

// readVersions returns the version of each of the runs that exists.
func (q *queue) readVersions(ctx context.Context, ids []string) (map[string]int64, error) {
	query := document.Query{Filter: document.AnyID(ids), Fields: rawbson.Op("version", 1), Hint: document.OnlyID}
	docs, err := supportOf(q.runs).Find(ctx, query)
	versions := make(map[string]int64, len(docs))
	for _, doc := range docs {
		versions[rawbson.String(doc.Lookup("_id"))], _ = rawbson.WholeNumber(doc.Lookup("version"))
	}
	return versions, err
}

// runsToPoll returns the runs that wait for a slot, and optionally those that have an interruptible attempt.
func (w *keepers) runsToPoll(pollsInterrupts bool) (ids []string) {
	w.mu.Lock()
	all := slices.Collect(maps.Values(w.byRun))
	w.mu.Unlock()
	for _, a := range all {
		a.locked(func() {
			if a.awaitingSlots > 0 || pollsInterrupts && len(a.interruptible) > 0 {
				ids = append(ids, a.id.Run)
			}
		})
	}
	return ids
}

// noteVersion wakes the run's keeper, if it has one, unless that knows of the version.
func (w *keepers) noteVersion(id string, version int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if k := w.byRun[id].keeper; k != nil && version > k.storedVersion.Load() {
		k.storedVersion.Store(version)
		k.signal()
	}
}

func (w *keepers) noteDeleted(id string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if k := w.byRun[id].keeper; k != nil {
		k.isDeleted.Store(true)
		k.signal()
	}
}
