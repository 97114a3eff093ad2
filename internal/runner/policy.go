package runner

import (
	"cmp"
	"slices"
	"time"
)

// Item describes the work under one lease, so that the runner can schedule it.
type Item struct {
	ID          string // identifies the work, as in calls to Runner.Wake
	Retry       bool   // the work has been attempted before
	Crashes     int    // consecutive attempts during which the process died
	LastAttempt bool   // one more crash dead-letters the work
	Bytes       int    // approximate size in memory
}

// Demand specifies how much work a claim should take.
type Demand struct {
	Limit         int  // maximum number of leases
	Idle          int  // number of idle workers; this many leases can start immediately
	FirstAttempts bool // claim only work that has never been attempted
}

const (
	defaultMaxClaimSize           = 200 // used if Config.Batch is 0
	minClaimSizeWhenSlow          = 10  // a slow claim halves the leases per claim, down to this minimum
	slowClaimThreshold            = 500 * time.Millisecond
	maxClaimBytes                 = 16 << 20 // approximate limit on the data that one claim reads
	maxQueueWaitInPrefetchWindows = 4        // a lease is released after this many times its planned wait for a worker

	// If retries occupy more than half of the workers, the runner claims only new work for a while.
	maxRetryOveruseTime                    = 30 * time.Second // longest time that new work keeps priority after a burst of retries
	maxIntervalBetweenClaimsWithoutRetries = 2 * time.Second  // longest time to stop skipping retries when new work runs out
)

type leaseTask[T any] struct {
	Item
	lease                    T
	queueDeadline, startedAt time.Time
}

// schedulingPolicy decides how much work to claim, and which leases to start or release. It has no clock,
// goroutine or lock, so tests can run it in a simulation. Its goals are:
//
//   - Work should not wait here while another process is idle. So the policy claims only what the workers can
//     start soon, and releases leases that wait too long.
//   - While new work is due, retries get at most about half of the workers' time.
//   - Work that may have crashed the process runs with less concurrency (see Suspects). Other work is still
//     claimed in the meantime.
type schedulingPolicy[T any] struct {
	workerCount, maxClaimSize int
	leaseDuration             time.Duration
	crashSuspects             *Suspects

	queue               []*leaseTask[T] // claimed but not started, oldest first
	waitingFinalAttempt *leaseTask[T]   // may have crashed the process; waits to make its last attempt alone
	running             []*leaseTask[T]
	heldLeaseCount      int // number of leases that are queued, running, or being finished or released

	forecast         throughputForecast
	prefetchLimit    int // maximum leases to claim in advance; reset to 0 when a lease waits too long for a worker
	currentClaimSize int // maximum leases per claim; shrinks while claims are slow or large

	heldRetryCount            int
	retryOveruseTime          time.Duration // time that retries have filled over half the workers; if positive, claims skip them
	retryOveruseUpdatedAt     time.Time
	nextClaimWithoutRetriesAt time.Time // earliest time at which a claim may skip retries again
}

func newSchedulingPolicy[T any](cfg Config) *schedulingPolicy[T] {
	batch := cmp.Or(cfg.Batch, defaultMaxClaimSize)
	return &schedulingPolicy[T]{workerCount: cfg.Workers, maxClaimSize: batch, leaseDuration: cfg.LeaseFor, crashSuspects: cfg.Suspects, prefetchLimit: 2 * batch, currentClaimSize: batch}
}

// claimDemand returns how much work to claim now. The Limit is 0 if the workers have enough work for now.
func (p *schedulingPolicy[T]) claimDemand(now time.Time) Demand {
	if p.crashSuspects.isOtherWorkPaused(now) {
		return Demand{}
	}
	batch := p.currentClaimSize
	idle, prefetch, queued := p.workerCount-len(p.running), p.prefetchTarget(now, min(p.prefetchLimit, 2*batch)), len(p.queue)
	if idle > 0 {
		// A worker is idle, so any queued tasks are being held back because they may crash the process.
		// Ignore them, so that other work is claimed for the idle worker.
		queued = 0
	}
	limit := min(idle+prefetch-queued, batch, p.workerCount+2*p.maxClaimSize-p.heldLeaseCount)
	if limit < max(min(prefetch/2, batch), 1) {
		return Demand{}
	}
	p.adjustHeldRetryCount(now, 0)
	return Demand{Limit: limit, Idle: idle, FirstAttempts: p.retryOveruseTime > 0 && !now.Before(p.nextClaimWithoutRetriesAt)}
}

// prefetchTarget returns how many leases to keep queued so that no worker runs out of work, up to limit.
func (p *schedulingPolicy[T]) prefetchTarget(now time.Time, limit int) int {
	n := (p.workerCount - len(p.running)) * p.forecast.expectedLeaseStarts(0)
	for i := 0; i < len(p.running) && n < limit; i++ {
		n += p.forecast.expectedLeaseStarts(now.Sub(p.running[i].startedAt))
	}
	return min(n, limit)
}

// adjustHeldRetryCount updates how many of this runner's leases are for retries of failed work. It also
// measures how long retries have occupied over half of the workers, so that they do not starve new work.
func (p *schedulingPolicy[T]) adjustHeldRetryCount(now time.Time, change int) {
	excess := 2*float64(min(p.heldRetryCount, p.workerCount))/float64(p.workerCount) - 1
	lead := float64(p.retryOveruseTime) + excess*float64(now.Sub(p.retryOveruseUpdatedAt))
	p.retryOveruseTime, p.retryOveruseUpdatedAt, p.heldRetryCount = time.Duration(min(max(lead, 0), float64(maxRetryOveruseTime))), now, p.heldRetryCount+change
}

// enqueueClaimed queues newly claimed tasks. The caller must then call startNextTask until it returns nil.
func (p *schedulingPolicy[T]) enqueueClaimed(now, claimSentAt time.Time, d Demand, tasks []*leaseTask[T]) {
	took := now.Sub(claimSentAt)
	// Claiming only new work is slow, because the server has to scan past all due retries. If there was too
	// little new work, include retries in the claims for a while.
	if d.FirstAttempts && len(tasks) < d.Limit {
		p.nextClaimWithoutRetriesAt = now.Add(min(max(10*took, maxPrefetchWindow), maxIntervalBetweenClaimsWithoutRetries))
	}
	if len(tasks) == 0 {
		return
	}
	p.forecast.recordClaimLatency(took)
	bytes := 0
	for _, t := range tasks {
		t.queueDeadline, bytes = now.Add(maxQueueWaitInPrefetchWindows*p.forecast.prefetchWindow()), bytes+t.Bytes
		if t.isSuspectedOfCrashing() { // these tasks run a few at a time, so they may stay queued longer
			t.queueDeadline = now.Add(maxQueueWaitInPrefetchWindows * maxPrefetchWindow)
		}
		if t.Retry {
			p.adjustHeldRetryCount(now, 1)
		}
	}
	p.queue, p.heldLeaseCount = append(p.queue, tasks...), p.heldLeaseCount+len(tasks)
	p.adjustClaimSize(took, bytes/len(tasks))
}

// adjustClaimSize adapts the number of leases per claim. The number shrinks if the last claim was slow or
// read large documents, so that claims neither time out nor use too much memory.
func (p *schedulingPolicy[T]) adjustClaimSize(took time.Duration, leaseBytes int) {
	size := 2 * p.currentClaimSize
	if took > slowClaimThreshold {
		size = max(p.currentClaimSize/2, minClaimSizeWhenSlow)
	} else if took > slowClaimThreshold/2 {
		size = max(p.currentClaimSize, minClaimSizeWhenSlow)
	}
	p.currentClaimSize = min(size, p.maxClaimSize, max(maxClaimBytes/max(leaseBytes, 1), 1))
}

// startNextTask assigns the next task to an idle worker. It returns nil if no task may start.
func (p *schedulingPolicy[T]) startNextTask(now time.Time) *leaseTask[T] {
	if len(p.running) == p.workerCount {
		return nil
	}
	var t *leaseTask[T]
	if p.waitingFinalAttempt == nil {
		if t = p.dequeueStartableTask(now); t != nil && t.isSuspectedOfCrashing() && t.LastAttempt {
			p.waitingFinalAttempt, t = t, nil
		}
	}
	if p.waitingFinalAttempt != nil && p.crashSuspects.mayStartFinalAttempt(now) {
		p.waitingFinalAttempt, t = nil, p.waitingFinalAttempt
	}
	if t != nil {
		t.startedAt, p.running = now, append(p.running, t)
		p.crashSuspects.addBusyWorkers(1)
	}
	return t
}

// dequeueStartableTask removes and returns the first queued task that may start now, or nil. It skips a task
// that may have crashed the process if too many such tasks are already running.
func (p *schedulingPolicy[T]) dequeueStartableTask(now time.Time) *leaseTask[T] {
	if len(p.queue) == 0 || p.crashSuspects.isOtherWorkPaused(now) {
		return nil
	}
	for i, t := range p.queue {
		if !t.isSuspectedOfCrashing() || p.crashSuspects.tryAdmitCrashSuspect(now, &t.Item, p.workerCount, p.leaseDuration) {
			copy(p.queue[1:i+1], p.queue[:i])
			p.queue[0], p.queue = nil, p.queue[1:]
			return t
		}
	}
	return nil
}

func (p *schedulingPolicy[T]) completeTask(now time.Time, t *leaseTask[T]) {
	i := slices.Index(p.running, t)
	p.running = slices.Delete(p.running, i, i+1)
	p.prefetchLimit = min(p.prefetchLimit+1, 2*p.maxClaimSize)
	p.forecast.recordWorkDuration(now.Sub(t.startedAt))
	if p.crashSuspects.addBusyWorkers(-1); t.isSuspectedOfCrashing() {
		p.crashSuspects.removeCrashSuspect(now, &t.Item)
	}
}

// untrackTask removes a task from the counts of held leases, after its lease is finished or released.
func (p *schedulingPolicy[T]) untrackTask(now time.Time, t *leaseTask[T]) {
	if p.heldLeaseCount--; t.Retry {
		p.adjustHeldRetryCount(now, -1)
	}
}

// takeExpiredTasks removes and returns the tasks that have waited too long for a worker, so that another
// process can take them. If all workers seem stuck, it returns the whole queue.
func (p *schedulingPolicy[T]) takeExpiredTasks(now time.Time) []*leaseTask[T] {
	n := 0
	for n < len(p.queue) && !now.Before(p.queue[n].queueDeadline) {
		n++
	}
	if len(p.running) == p.workerCount && !now.Before(p.allWorkersStalledAt()) {
		n = len(p.queue)
	}
	if n == 0 {
		return nil
	}
	expired := slices.Clone(p.queue[:n])
	p.queue, p.prefetchLimit = slices.Delete(p.queue, 0, n), 0
	return expired
}

func (p *schedulingPolicy[T]) allWorkersStalledAt() time.Time {
	return p.running[len(p.running)-1].startedAt.Add(p.forecast.meanTimePerLease + p.forecast.prefetchWindow())
}

func (p *schedulingPolicy[T]) takeUnstartedTasks(now time.Time) (unstarted []*leaseTask[T]) {
	if unstarted, p.queue = p.queue, nil; p.waitingFinalAttempt != nil {
		p.crashSuspects.removeCrashSuspect(now, &p.waitingFinalAttempt.Item)
		unstarted, p.waitingFinalAttempt = append(unstarted, p.waitingFinalAttempt), nil
	}
	return unstarted
}

// nextDispatchTime returns when to check the waiting tasks again, or the zero time if none is waiting.
func (p *schedulingPolicy[T]) nextDispatchTime(now time.Time) time.Time {
	switch {
	case len(p.queue) == 0 && p.waitingFinalAttempt == nil:
		return time.Time{}
	case p.waitingFinalAttempt != nil || len(p.running) < p.workerCount:
		// A task that may have crashed the process is waiting for other tasks to end. Those may belong to
		// another Runner, which does not report when they end, so check again soon.
		return now.Add(minPrefetchWindow)
	}
	return earlierTime(p.queue[0].queueDeadline, p.allWorkersStalledAt())
}
