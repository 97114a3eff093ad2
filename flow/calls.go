package flow

import (
	"maps"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/runs/runlog"
)

// callTable holds the state of the calls that have no checkpoint yet, such as a deadline or the number of failed attempts. Each
// commit stores it in run.Calls. All its maps are keyed by the name of the call.
type callTable struct {
	mu                  *sync.Mutex // points to activation.stateMu, which guards the other fields
	byName              map[string]callState
	seenRetryRequests   map[string]int64     // run.RetryRequests as each step last saw it; Resume raises that count to end backoffs
	nextGenerationCalls map[string]callState // the initial run.Calls after ContinueAsNew; empty except in a schedule's own run
	schedulePosition    schedulePosition     // the position whose time zone the final commit stores; zero except in a schedule's own run
	cancelReceiver      string               // the first call of this replay that returned ErrCancelled
	lastSeq             int                  // the highest sequence number that a checkpoint has or will have
	hasNewCheckpoint    bool                 // this activation has completed at least one call
}

// restore copies the stored calls that still have no checkpoint. A call is not marked as pending until the replay reaches it again.
func (t *callTable) restore(stored map[string]callState, history *runlog.History) {
	t.byName, t.lastSeq = map[string]callState{}, history.LastSeq
	for name, call := range stored {
		if call.Pending = false; history.Get(name) == nil && call.Select == "" { // omit a Select's signals: its replay adds them again
			t.byName[name] = call
		}
	}
}

// stateOrNew returns the state of a call, and whether no replay has reached the call before.
func (t *callTable) stateOrNew(name string, now func() time.Time) (call callState, isNew bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	call, ok := t.byName[name]
	if !ok {
		call.Since = now()
	}
	return call, !ok
}

// setPending records that a branch waits at the call, so that a suspended run is woken by the call's deadline or signal.
func (t *callTable) setPending(name string, call callState) {
	t.mu.Lock()
	defer t.mu.Unlock()
	call.Pending = true
	t.setLocked(name, call)
}

func (t *callTable) setLocked(name string, call callState) { t.byName[name] = call }

func (t *callTable) removeLocked(name string) { delete(t.byName, name) }

func (t *callTable) revertLocked(stored map[string]callState) { t.byName = maps.Clone(stored) }

func (t *callTable) setNextGenerationLocked(calls map[string]callState) {
	t.nextGenerationCalls = calls
}

// noteCheckpointLocked records that the call of cp has finished. It raises lastSeq to cp.Seq, which can be higher if another process has
// stored cp. Otherwise later checkpoints would get lower sequence numbers than cp, and a Rewind to cp would wrongly keep them.
func (t *callTable) noteCheckpointLocked(cp *checkpoint) {
	t.hasNewCheckpoint, t.lastSeq = true, max(t.lastSeq, cp.Seq)
	t.removeLocked(cp.Name)
}

func (t *callTable) noteRetryRequestLocked(name string, request int64) {
	t.seenRetryRequests = withKey(t.seenRetryRequests, name, request)
}

// reserveSeqs reserves n sequence numbers for checkpoints, and returns the last.
func (t *callTable) reserveSeqs(n int) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.lastSeq += n
	return t.lastSeq
}

// applyLocked writes the calls into r, with at most about 1 MiB of error texts. If Resume was called after a step last read the run,
// applyLocked ends that step's backoff. Otherwise this commit would restore the backoff that Resume has ended.
func (t *callTable) applyLocked(r, initial *run) {
	r.Calls = make(map[string]callState, len(t.byName))
	for name, call := range t.byName {
		call.Error = shorten(call.Error, (1<<20)/len(t.byName))
		r.Calls[name] = call
	}
	r.endBackoffs(func(name string) bool { return r.RetryRequests > max(initial.RetryRequests, t.seenRetryRequests[name]) })
}
