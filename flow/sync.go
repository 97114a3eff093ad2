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
// reads the commits of other callers. Otherwise one slow step would delay Ask and Cancel, and keep the other branches from continuing.
type runSyncer struct {
	activation     *activation
	mayHaveChanged atomic.Bool  // another caller may have committed the run since the syncer last read it
	polledVersion  atomic.Int64 // the highest version that changePoll has found

	mu        sync.Mutex
	wakeups   chan struct{} // asks the goroutine to check the run; nil until that goroutine starts
	quit      context.CancelFunc
	isStopped bool
	goroutine sync.WaitGroup
}

const (
	// syncBatchDelay is the wait before each commit of tickets. It lets several branches share that commit, or the activation's final commit
	// make it unnecessary.
	syncBatchDelay = 2 * time.Millisecond
	syncRetryDelay = 100 * time.Millisecond
	// slotPollInterval applies while notifications are not prompt, as under load behind a router. An admitted slot is idle meanwhile.
	slotPollInterval = 50 * time.Millisecond
)

// noteChange records that another caller may have committed the run.
func (k *runSyncer) noteChange() {
	k.mayHaveChanged.Store(true)
	k.activation.locked(k.followChangeLocked)
}

// followChangeLocked makes the syncer read a changed run if a branch waits beside another, or a step can be interrupted. Otherwise the
// activation needs no read until its next call.
func (k *runSyncer) followChangeLocked() {
	a := k.activation
	isConcerned := a.branches.parked > 0 && a.branches.working > 0 || len(a.interruptions.cancelByAttempt) > 0
	if isConcerned && k.mayHaveChanged.Load() {
		k.wake()
	}
}

// wake starts the syncer's goroutine, or makes it check the run again.
func (k *runSyncer) wake() {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.wakeups == nil && !k.isStopped {
		ctx, quit := context.WithCancel(k.activation.ctx)
		k.wakeups = make(chan struct{}, 1)
		k.quit = quit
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
	defer a.changePoll.add(k)()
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
		if err == nil && k.mayHaveChanged.Swap(false) {
			err = k.readChanges()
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

func (k *runSyncer) readChanges() error {
	a := k.activation
	r, err := a.view.refresh()
	if err == nil {
		err = a.children.readResults(r.Wakeups)
	}
	if err != nil {
		k.mayHaveChanged.Store(true)
	}
	return err
}

// changePoll finds the cancellations and admissions of which no notification tells an engine. It polls all its runs with a single query.
type changePoll struct {
	mu          sync.Mutex
	byRun       map[string]*runSyncer
	stopPolling context.CancelFunc // ends the polling goroutine; nil while byRun is empty
}

func (w *changePoll) add(k *runSyncer) (remove func()) {
	a := k.activation
	w.mu.Lock()
	defer w.mu.Unlock()
	w.byRun = withKey(w.byRun, a.initial.ID, k)
	if w.stopPolling == nil {
		var ctx context.Context
		ctx, w.stopPolling = context.WithCancel(context.Background())
		go w.poll(ctx, a.Engine)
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

func (w *changePoll) poll(ctx context.Context, e *Engine) {
	var backoff mongox.Backoff
	for interruptsPolledAt := time.Now(); wait.For(ctx, slotPollInterval); {
		pollsInterrupts := time.Since(interruptsPolledAt) >= e.fallbackPollInterval
		if pollsInterrupts {
			interruptsPolledAt = time.Now()
		}
		syncers := w.syncersToPoll(!e.notifications.AreNotificationsPrompt(), pollsInterrupts)
		if len(syncers) == 0 {
			continue
		}
		ids := slices.Collect(maps.Keys(syncers))
		versions, err := e.readVersions(context.WithoutCancel(ctx), ids) // cancelling a query would make the driver close its connection
		for id, k := range syncers {
			version, exists := versions[id]
			if err == nil && (!exists || version > max(k.polledVersion.Load(), k.activation.initial.Version)) {
				k.polledVersion.Store(version)
				k.noteChange()
			}
		}
		backoff.Wait(ctx, err, 0)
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

func (w *changePoll) syncersToPoll(pollsSlots, pollsInterrupts bool) map[string]*runSyncer {
	w.mu.Lock()
	all := maps.Clone(w.byRun)
	w.mu.Unlock()
	maps.DeleteFunc(all, func(_ string, k *runSyncer) bool {
		a := k.activation
		var isPolled bool
		a.locked(func() {
			isPolled = pollsSlots && a.tickets.branchesAwaitingSlots > 0 || pollsInterrupts && len(a.interruptions.cancelByAttempt) > 0
		})
		return !isPolled
	})
	return all
}
