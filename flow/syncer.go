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
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/document"
)

// runSyncer keeps an activation and its stored run in sync, in a background goroutine. It commits changed tickets and new replies, and
// reads admissions and cancellations. Otherwise one slow step would delay Ask, and keep the other branches from taking or freeing slots.
type runSyncer struct {
	activation    *activation
	storedVersion atomic.Int64 // a version that the run is known to have reached
	isRunMissing  atomic.Bool  // a poll did not find the run, so it has probably been deleted

	mu        sync.Mutex
	wakeups   chan struct{} // asks the goroutine to check the run; nil until that goroutine starts
	quit      context.CancelFunc
	isStopped bool
	goroutine sync.WaitGroup
}

const (
	// syncBatchDelay precedes each commit of tickets, so that several branches share it, or the activation's final commit replaces it.
	syncBatchDelay = 2 * time.Millisecond
	syncRetryDelay = 100 * time.Millisecond
	// slotPollInterval is how soon a parked branch notices that another process has admitted its ticket.
	slotPollInterval = 50 * time.Millisecond
	// interruptPollInterval is how soon an interruptible step notices that another engine has cancelled its run.
	interruptPollInterval = time.Second
)

// wake starts the syncer's goroutine, or makes it check the run again.
func (k *runSyncer) wake() {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.wakeups == nil && !k.isStopped {
		ctx, quit := context.WithCancel(k.activation.ctx)
		k.wakeups, k.quit = make(chan struct{}, 1), quit
		k.goroutine.Go(func() { k.run(ctx) })
	}
	wait.TrySend(k.wakeups, struct{}{})
}

// stop ends the goroutine, and waits for a commit that it has begun.
func (k *runSyncer) stop() {
	k.mu.Lock()
	k.isStopped = true
	if k.quit != nil {
		k.quit()
	}
	k.mu.Unlock()
	k.goroutine.Wait()
}

func (k *runSyncer) run(ctx context.Context) {
	a := k.activation
	defer a.syncers.add(k)()
	var backoff mongox.Backoff
	for {
		select {
		case <-k.wakeups:
		case <-ctx.Done():
		}
		var err error
		if ctx.Err() == nil {
			err = a.publisher.saveReplies()
		}
		if !wait.For(ctx, syncBatchDelay) || ctx.Err() != nil {
			return
		}
		if err == nil {
			err = a.tickets.save()
		}
		if err == nil && (k.isRunMissing.Swap(false) || k.storedVersion.Load() > a.view.latest().Version) {
			_, err = a.view.refresh()
		}
		switch {
		case errors.Is(err, runlog.ErrRunEnded):
			a.Fail(err)
			return
		case errors.Is(err, mongostore.ErrLeaseLost), errors.Is(err, mongostore.ErrTooLarge): // a retry cannot help; end the activation
			a.branches.windDown()
			return
		case err != nil:
			backoff.Wait(ctx, err, syncRetryDelay)
			k.wake()
		}
	}
}

// syncerRegistry holds the syncers of an engine, and wakes each when its run has changed. It polls all their runs with a single query.
type syncerRegistry struct {
	mu          sync.Mutex
	byRun       map[string]*runSyncer
	stopPolling context.CancelFunc // ends the polling goroutine; nil while byRun is empty
}

func (w *syncerRegistry) add(k *runSyncer) (remove func()) {
	a := k.activation
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.byRun = withKey(w.byRun, a.initial.ID, k); w.stopPolling == nil {
		var ctx context.Context
		ctx, w.stopPolling = context.WithCancel(context.Background())
		go w.poll(ctx, a.queue)
	}
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.byRun[a.initial.ID] == k {
			delete(w.byRun, a.initial.ID)
		}
		if len(w.byRun) == 0 && w.stopPolling != nil {
			w.stopPolling()
			w.stopPolling = nil
		}
	}
}

func (w *syncerRegistry) poll(ctx context.Context, q *queue) {
	var backoff mongox.Backoff
	for interruptsPolledAt := time.Now(); wait.For(ctx, slotPollInterval); {
		pollsInterrupts := time.Since(interruptsPolledAt) >= interruptPollInterval
		if pollsInterrupts {
			interruptsPolledAt = time.Now()
		}
		if ids := w.runsToPoll(pollsInterrupts); len(ids) > 0 {
			versions, err := q.readVersions(context.WithoutCancel(ctx), ids) // cancelling a query would make the driver close its connection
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
	docs, err := admin.FlowSupportOf(q.runs).Find(ctx, query)
	versions := make(map[string]int64, len(docs))
	for _, doc := range docs {
		versions[rawbson.String(doc.Lookup("_id"))], _ = rawbson.WholeNumber(doc.Lookup("version"))
	}
	return versions, err
}

// runsToPoll returns the runs that wait for a slot, and optionally those that have an interruptible attempt.
func (w *syncerRegistry) runsToPoll(pollsInterrupts bool) (ids []string) {
	w.mu.Lock()
	all := slices.Collect(maps.Values(w.byRun))
	w.mu.Unlock()
	for _, k := range all {
		a := k.activation
		a.locked(func() {
			if a.tickets.branchesAwaitingSlots > 0 || pollsInterrupts && len(a.interruptions.cancelByAttempt) > 0 {
				ids = append(ids, a.initial.ID)
			}
		})
	}
	return ids
}

// noteVersion wakes the run's syncer, if there is one and version is higher than any that the syncer has been given.
func (w *syncerRegistry) noteVersion(id string, version int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if k := w.byRun[id]; k != nil && version > k.storedVersion.Load() {
		k.storedVersion.Store(version)
		k.wake()
	}
}

func (w *syncerRegistry) noteDeleted(id string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if k := w.byRun[id]; k != nil {
		k.isRunMissing.Store(true)
		k.wake()
	}
}
