package runner

import (
	"cmp"
	"slices"
	"time"
)

// Item describes the work under one lease to the scheduler.
type Item struct {
	ID          string // the ID that is passed to Wake
	Retry       bool   // the work has been attempted before
	Crashes     int    // consecutive attempts during which the process died
	LastAttempt bool   // one more crash dead-letters the work
	Bytes       int    // approximate size in memory
}

// Demand specifies how much work a claim should take.
type Demand struct {
	Limit         int  // maximum number of leases
	Idle          int  // number of leases that can start immediately; the others are prefetched
	FirstAttempts bool // exclude retries
}

const (
	defaultMaxClaimSize = 200 // used if Config.Batch is 0
	minSlowClaimSize    = 10  // slow claims do not shrink below this size
	slowClaimThreshold  = 500 * time.Millisecond
	maxClaimBytes       = 16 << 20 // approximate limit on the data that one claim reads
	maxQueuedHorizons   = 4        // how long a lease may wait for a worker, in forecast horizons

	maxRetryLead        = 30 * time.Second // bounds how long first attempts are preferred after a flood of retries
	maxFirstAttemptsGap = 2 * time.Second  // longest pause after a query for first attempts that returned few
)

// task is a lease with its scheduling state.
type task[T any] struct {
	Item
	lease            T
	expires, started time.Time
}

// policy decides how much to claim, and which leases to start or release. It has no clock, goroutine or lock,
// so a simulation can drive it. It maintains these invariants:
//
//   - It claims only as many leases as its workers are expected to start before the next claim returns, and
//     releases a lease that waits much longer. Work therefore does not wait here while another process is
//     idle.
//   - While first attempts are due, retries get about half of the workers' time at most.
//   - Suspects start only as Suspects allows, and do not keep other work from being claimed.
type policy[T any] struct {
	workers, maxClaimSize int
	leaseFor              time.Duration
	suspects              *Suspects

	queue       []*task[T] // claimed but not started, oldest first
	lastAttempt *task[T]   // waits for all other work to finish; never expires
	running     []*task[T]
	held        int // number of leases that are queued, running, or being finished or released

	forecast      forecast
	prefetchLimit int // reset to 0 after a wrong forecast; grows by one per completed task
	claimSize     int // current limit per claim; shrinks while claims are slow or large

	retries                int           // number of held leases that are retries
	retryLead              time.Duration // worker time that retries have used beyond their share
	retryLeadAt            time.Time     // when retryLead was last updated
	nextFirstAttemptsClaim time.Time     // no claim is limited to first attempts before this time
}

func newPolicy[T any](cfg Config) *policy[T] {
	batch := cmp.Or(cfg.Batch, defaultMaxClaimSize)
	return &policy[T]{workers: cfg.Workers, maxClaimSize: batch, leaseFor: cfg.LeaseFor, suspects: cfg.Suspects, prefetchLimit: 2 * batch, claimSize: batch}
}

// demand returns how much to claim now. Its Limit is 0 if the claim would be too small to be worth a command.
func (p *policy[T]) demand(now time.Time) Demand {
	if p.suspects.isPaused(now) {
		return Demand{}
	}
	batch := p.claimSize
	idle, prefetch, queued := p.workers-len(p.running), p.prefetchTarget(now, min(p.prefetchLimit, 2*batch)), len(p.queue)
	if idle > 0 {
		queued = 0 // with an idle worker, only suspects can be queued
	}
	limit := min(idle+prefetch-queued, batch, p.workers+2*p.maxClaimSize-p.held)
	if limit < max(min(prefetch/2, batch), 1) {
		return Demand{}
	}
	p.countRetries(now, 0)
	return Demand{Limit: limit, Idle: idle, FirstAttempts: p.retryLead > 0 && !now.Before(p.nextFirstAttemptsClaim)}
}

// prefetchTarget returns how many leases should be queued, at most limit.
func (p *policy[T]) prefetchTarget(now time.Time, limit int) int {
	n := (p.workers - len(p.running)) * p.forecast.expectedStarts(0)
	for i := 0; i < len(p.running) && n < limit; i++ {
		n += p.forecast.expectedStarts(now.Sub(p.running[i].started))
	}
	return min(n, limit)
}

// countRetries adds change to the number of held retries and updates retryLead, which grows while retries
// occupy more than half of the workers and shrinks while they occupy fewer.
func (p *policy[T]) countRetries(now time.Time, change int) {
	excess := 2*float64(min(p.retries, p.workers))/float64(p.workers) - 1
	lead := float64(p.retryLead) + excess*float64(now.Sub(p.retryLeadAt))
	p.retryLead, p.retryLeadAt, p.retries = time.Duration(min(max(lead, 0), float64(maxRetryLead))), now, p.retries+change
}

// add queues the tasks returned by a claim. The caller must then call start until it returns nil.
func (p *policy[T]) add(now, sent time.Time, d Demand, tasks []*task[T]) {
	took := now.Sub(sent)
	if d.FirstAttempts && len(tasks) < d.Limit { // the query scanned past every due retry, so do not repeat it soon
		p.nextFirstAttemptsClaim = now.Add(min(max(10*took, maxHorizon), maxFirstAttemptsGap))
	}
	if len(tasks) == 0 {
		return
	}
	p.forecast.observeClaim(took)
	bytes := 0
	for _, t := range tasks {
		t.expires, bytes = now.Add(maxQueuedHorizons*p.forecast.horizon()), bytes+t.Bytes
		if t.isSuspect() { // a suspect may wait long, and each expiry costs another claim
			t.expires = now.Add(maxQueuedHorizons * maxHorizon)
		}
		if t.Retry {
			p.countRetries(now, 1)
		}
	}
	p.queue, p.held = append(p.queue, tasks...), p.held+len(tasks)
	p.adjustClaimSize(took, bytes/len(tasks))
}

// adjustClaimSize keeps claims small enough to fit in memory and not to time out on an overloaded server.
func (p *policy[T]) adjustClaimSize(took time.Duration, leaseBytes int) {
	size := 2 * p.claimSize
	if took > slowClaimThreshold {
		size = max(p.claimSize/2, minSlowClaimSize)
	} else if took > slowClaimThreshold/2 {
		size = max(p.claimSize, minSlowClaimSize)
	}
	p.claimSize = min(size, p.maxClaimSize, max(maxClaimBytes/max(leaseBytes, 1), 1))
}

// start assigns the next task to an idle worker. It returns nil if no task may start.
func (p *policy[T]) start(now time.Time) *task[T] {
	if len(p.running) == p.workers {
		return nil
	}
	var t *task[T]
	if p.lastAttempt == nil {
		if t = p.dequeue(now); t != nil && t.isSuspect() && t.LastAttempt {
			p.lastAttempt, t = t, nil
		}
	}
	if p.lastAttempt != nil && p.suspects.mayStartLastAttempt(now) {
		p.lastAttempt, t = nil, p.lastAttempt
	}
	if t != nil {
		t.started, p.running = now, append(p.running, t)
		p.suspects.addBusyWorkers(1)
	}
	return t
}

// dequeue removes and returns the first queued task that Suspects allows to start, or nil.
func (p *policy[T]) dequeue(now time.Time) *task[T] {
	if len(p.queue) == 0 || p.suspects.isPaused(now) {
		return nil
	}
	for i, t := range p.queue {
		if !t.isSuspect() || p.suspects.admit(now, &t.Item, p.workers, p.leaseFor) {
			copy(p.queue[1:i+1], p.queue[:i])
			p.queue[0], p.queue = nil, p.queue[1:]
			return t
		}
	}
	return nil
}

// complete frees the worker that ran t.
func (p *policy[T]) complete(now time.Time, t *task[T]) {
	i := slices.Index(p.running, t)
	p.running = slices.Delete(p.running, i, i+1)
	p.prefetchLimit = min(p.prefetchLimit+1, 2*p.maxClaimSize)
	p.forecast.observeWork(now.Sub(t.started))
	if p.suspects.addBusyWorkers(-1); t.isSuspect() {
		p.suspects.dismiss(now, &t.Item)
	}
}

// forget stops counting t as held, once its lease is finished or released.
func (p *policy[T]) forget(now time.Time, t *task[T]) {
	if p.held--; t.Retry {
		p.countRetries(now, -1)
	}
}

// expire removes and returns the tasks that have been queued too long, or all if every worker is overdue.
func (p *policy[T]) expire(now time.Time) []*task[T] {
	n := 0
	for n < len(p.queue) && !now.Before(p.queue[n].expires) {
		n++
	}
	if len(p.running) == p.workers && !now.Before(p.overdueAt()) {
		n = len(p.queue)
	}
	if n == 0 {
		return nil
	}
	expired := slices.Clone(p.queue[:n])
	p.queue, p.prefetchLimit = slices.Delete(p.queue, 0, n), 0
	return expired
}

// overdueAt returns the time at which the most recently started task exceeds its forecast duration.
func (p *policy[T]) overdueAt() time.Time {
	return p.running[len(p.running)-1].started.Add(p.forecast.workTime + p.forecast.horizon())
}

// takeUnstarted removes and returns all tasks that have not started.
func (p *policy[T]) takeUnstarted(now time.Time) (unstarted []*task[T]) {
	if unstarted, p.queue = p.queue, nil; p.lastAttempt != nil {
		p.suspects.dismiss(now, &p.lastAttempt.Item)
		unstarted, p.lastAttempt = append(unstarted, p.lastAttempt), nil
	}
	return unstarted
}

// deadline returns the latest time to call expire and start again, or the zero time if no task is waiting.
func (p *policy[T]) deadline(now time.Time) time.Time {
	switch {
	case len(p.queue) == 0 && p.lastAttempt == nil:
		return time.Time{}
	case p.lastAttempt != nil || len(p.running) < p.workers: // poll, because the blocking work may belong to another runner
		return now.Add(minHorizon)
	}
	return earliest(p.queue[0].expires, p.overdueAt())
}
