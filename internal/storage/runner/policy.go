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
	FirstAttempts bool // claim only work that has never been attempted
	IsDrain       bool // Drain does not poll again, so a claim that has omitted any due work must report that there is more
	Exhaustive    bool // a claim that finds nothing ends Drain, so it must not skip an unavailable shard

	// Reserve keeps workers free for the n leases that the claim is about to take, and reports whether all can start at once.
	Reserve func(n int) (startsAtOnce bool)
}

const (
	defaultMaxClaimSize           = 200      // used if Config.Batch is 0, as it is for an outbox.Bus
	maxClaimBytes                 = 16 << 20 // approximate limit on the data that one claim reads
	maxMultipleOfPlannedQueueWait = 4        // a lease is released after this many times its planned wait for a worker

	// If retries occupy more than half of the workers, the runner claims only new work for a while.
	maxTimeToPrioritizeNewWork    = 30 * time.Second // longest time that new work keeps priority after a burst of retries
	maxBackoffOfNewWorkOnlyClaims = 2 * time.Second  // longest pause of FirstAttempts claims after one found too little
)

type leaseTask[T any] struct {
	Item
	leaseHandle                     T
	releaseIfUnstartedAt, startedAt time.Time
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

	queue                    []*leaseTask[T] // claimed but not started, oldest first
	taskAwaitingFinalAttempt *leaseTask[T]   // may have crashed the process; waits to make its last attempt alone
	running                  []*leaseTask[T]
	heldLeaseCount           int // number of leases that are queued, running, or being finished or released
	reservations             workerReservations

	forecast         throughputForecast
	prefetchLimit    int // maximum leases to claim in advance; reset to 0 when a lease waits too long for a worker
	currentClaimSize int // maximum leases per claim; shrinks while documents are large

	countOfLeasesForRetries int
	// This duration grows while retries of failed work occupy over half of the workers, and shrinks while they occupy
	// fewer. While it is positive and newWorkOnlyClaimsBackoffUntil has passed, claims skip retries.
	retriesOverHalfOfWorkersDuration time.Duration
	workersOnRetriesLastCountedAt    time.Time
	newWorkOnlyClaimsBackoffUntil    time.Time // earliest time at which a claim may skip retries again
}

func newSchedulingPolicy[T any](cfg Config) *schedulingPolicy[T] {
	batch := cmp.Or(cfg.Batch, defaultMaxClaimSize)
	return &schedulingPolicy[T]{workerCount: cfg.Workers, maxClaimSize: batch, leaseDuration: cfg.LeaseFor, crashSuspects: cfg.Suspects, prefetchLimit: 2 * batch, currentClaimSize: batch}
}

// computeAmountToClaim returns how much work to claim now, or a zero Demand if nothing should be claimed.
func (p *schedulingPolicy[T]) computeAmountToClaim(now time.Time) Demand {
	if p.crashSuspects.isPausedToIsolateCrashSuspect(now) {
		return Demand{}
	}
	batch := p.currentClaimSize
	idle := max(p.workerCount-len(p.running)-p.reservations.unavailableToClaims(now), 0)
	prefetch := p.desiredQueueLength(now, min(p.prefetchLimit, 2*batch))
	queued := len(p.queue)
	if idle > 0 {
		// A worker is idle, so any queued tasks are being held back because they may crash the process.
		// Ignore them, so that other work is claimed for the idle worker.
		queued = 0
	}
	limit := min(idle+prefetch-queued, batch, p.workerCount+2*p.maxClaimSize-p.heldLeaseCount)
	if limit < max(min(prefetch/2, batch), 1) {
		return Demand{}
	}
	p.adjustCountOfLeasesForRetries(now, 0)
	return Demand{Limit: limit, FirstAttempts: p.retriesOverHalfOfWorkersDuration > 0 && !now.Before(p.newWorkOnlyClaimsBackoffUntil)}
}

// desiredQueueLength returns how many leases to keep queued so that no worker runs out of work, up to limit.
func (p *schedulingPolicy[T]) desiredQueueLength(now time.Time, limit int) int {
	n := (p.workerCount - len(p.running)) * p.forecast.predictLeasesToPrefetchForWorker(0)
	for i := 0; i < len(p.running) && n < limit; i++ {
		n += p.forecast.predictLeasesToPrefetchForWorker(now.Sub(p.running[i].startedAt))
	}
	return min(n, limit)
}

// adjustCountOfLeasesForRetries updates how many of this runner's leases are for retries of failed work. It also
// measures how long retries have occupied over half of the workers, so that they do not starve new work.
func (p *schedulingPolicy[T]) adjustCountOfLeasesForRetries(now time.Time, change int) {
	excess := 2*float64(min(p.countOfLeasesForRetries, p.workerCount))/float64(p.workerCount) - 1
	lead := float64(p.retriesOverHalfOfWorkersDuration) + excess*float64(now.Sub(p.workersOnRetriesLastCountedAt))
	p.retriesOverHalfOfWorkersDuration = time.Duration(min(max(lead, 0), float64(maxTimeToPrioritizeNewWork)))
	p.workersOnRetriesLastCountedAt = now
	p.countOfLeasesForRetries += change
}

// enqueueClaimedTasks queues newly claimed tasks. The caller must then call startNextTask until it returns nil.
func (p *schedulingPolicy[T]) enqueueClaimedTasks(now, claimSentAt time.Time, d Demand, tasks []*leaseTask[T]) {
	took := now.Sub(claimSentAt)
	// This claim asked only for work that was never attempted, and found too little. Such a claim is slow,
	// because the server scans past all failed work that is due for a retry. Do not repeat it for a while.
	if d.FirstAttempts && len(tasks) < d.Limit {
		p.newWorkOnlyClaimsBackoffUntil = now.Add(min(max(10*took, maxPrefetchWindow), maxBackoffOfNewWorkOnlyClaims))
	}
	if len(tasks) == 0 {
		return
	}
	p.forecast.recordClaimLatency(took)
	bytes := 0
	for _, t := range tasks {
		t.releaseIfUnstartedAt = now.Add(maxMultipleOfPlannedQueueWait * p.forecast.prefetchWindow())
		bytes += t.Bytes
		if t.isSuspectedOfCrashing() { // these tasks run a few at a time, so allow them the longest wait
			t.releaseIfUnstartedAt = now.Add(maxMultipleOfPlannedQueueWait * maxPrefetchWindow)
		}
		if t.Retry {
			p.adjustCountOfLeasesForRetries(now, 1)
		}
	}
	p.queue = append(p.queue, tasks...)
	p.heldLeaseCount += len(tasks)
	// Shrink the next claim if the documents are large, to keep within maxClaimBytes. Do not shrink it because this claim
	// was slow: a slow server would need even longer for many small claims.
	p.currentClaimSize = min(2*p.currentClaimSize, p.maxClaimSize, max(maxClaimBytes/max(bytes/len(tasks), 1), 1))
}

// startNextTask assigns the next task to an idle worker. It returns nil if no task may start.
func (p *schedulingPolicy[T]) startNextTask(now time.Time) *leaseTask[T] {
	if len(p.running) == p.workerCount {
		return nil
	}
	var t *leaseTask[T]
	if p.taskAwaitingFinalAttempt == nil {
		t = p.dequeueStartableTask(now)
		if t != nil && t.isSuspectedOfCrashing() && t.LastAttempt {
			p.taskAwaitingFinalAttempt = t
			t = nil
		}
	}
	if p.taskAwaitingFinalAttempt != nil && p.crashSuspects.mayStartFinalAttempt(now) {
		t = p.taskAwaitingFinalAttempt
		p.taskAwaitingFinalAttempt = nil
	}
	if t != nil {
		t.startedAt = now
		p.running = append(p.running, t)
		p.crashSuspects.addStartedLeases(1)
	}
	return t
}

// dequeueStartableTask removes and returns the first queued task that may start now, or nil. It skips a task
// that may have crashed the process if too many such tasks are already running.
func (p *schedulingPolicy[T]) dequeueStartableTask(now time.Time) *leaseTask[T] {
	if len(p.queue) == 0 || p.crashSuspects.isPausedToIsolateCrashSuspect(now) {
		return nil
	}
	for i, t := range p.queue {
		if !t.isSuspectedOfCrashing() || p.crashSuspects.tryReserveSlotForCrashRetry(now, &t.Item, p.workerCount, p.leaseDuration) {
			copy(p.queue[1:i+1], p.queue[:i])
			p.queue[0] = nil
			p.queue = p.queue[1:]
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
}

// untrackTask removes a task from the counts of held leases, after its lease is finished or released.
func (p *schedulingPolicy[T]) untrackTask(now time.Time, t *leaseTask[T]) {
	p.heldLeaseCount--
	if t.Retry {
		p.adjustCountOfLeasesForRetries(now, -1)
	}
	// The last attempt of a crash suspect (see Suspects) waits for startedLeaseCount to reach zero. Decrement that count only now, and
	// not when the handler returns: until the result is stored, a crash caused by the suspect would count against this task too.
	if !t.startedAt.IsZero() {
		p.crashSuspects.addStartedLeases(-1)
	}
	if t.isSuspectedOfCrashing() {
		p.crashSuspects.removeCrashSuspect(now, &t.Item)
	}
}

// takeTasksQueuedTooLong removes and returns the tasks that have waited too long for a worker, so that another
// process can take them. If all workers seem stuck, it returns the whole queue.
func (p *schedulingPolicy[T]) takeTasksQueuedTooLong(now time.Time) []*leaseTask[T] {
	n := 0
	for n < len(p.queue) && !now.Before(p.queue[n].releaseIfUnstartedAt) {
		n++
	}
	if len(p.running) == p.workerCount && !now.Before(p.timeWhenAllWorkersCountAsStuck()) {
		n = len(p.queue)
	}
	if n == 0 {
		return nil
	}
	expired := slices.Clone(p.queue[:n])
	p.queue = slices.Delete(p.queue, 0, n)
	p.prefetchLimit = 0
	return expired
}

func (p *schedulingPolicy[T]) timeWhenAllWorkersCountAsStuck() time.Time {
	return p.running[len(p.running)-1].startedAt.Add(p.forecast.meanTimePerLease + p.forecast.prefetchWindow())
}

func (p *schedulingPolicy[T]) takeUnstartedTasks() (unstarted []*leaseTask[T]) {
	unstarted = p.queue
	p.queue = nil
	if p.taskAwaitingFinalAttempt != nil {
		unstarted = append(unstarted, p.taskAwaitingFinalAttempt)
		p.taskAwaitingFinalAttempt = nil
	}
	return unstarted
}

// nextDispatchTime returns when to check the waiting tasks again, or the zero time if none is waiting.
func (p *schedulingPolicy[T]) nextDispatchTime(now time.Time) time.Time {
	switch {
	case len(p.queue) == 0 && p.taskAwaitingFinalAttempt == nil:
		return time.Time{}
	case p.taskAwaitingFinalAttempt != nil || len(p.running) < p.workerCount:
		// A task that may have crashed the process is waiting for other tasks to end. Those may belong to
		// another Runner, which does not report when they end, so check again soon.
		return now.Add(minPrefetchWindow)
	}
	return earlierTime(p.queue[0].releaseIfUnstartedAt, p.timeWhenAllWorkersCountAsStuck())
}
