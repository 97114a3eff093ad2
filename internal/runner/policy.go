package runner

import (
	"cmp"
	"slices"
	"time"
)

// Item is what the scheduler knows about the work under one lease.
type Item struct {
	ID          string // as Wake names it
	Retry       bool   // it was attempted before
	Crashes     int    // consecutive attempts during which the process died
	LastAttempt bool   // one more crash dead-letters it
	Bytes       int    // about how much memory it takes
}

// Demand is what the scheduler asks a claim for.
type Demand struct {
	Limit         int  // the most leases
	Idle          int  // how many of them can start at once; the others are prefetched
	FirstAttempts bool // leave out retries
}

const (
	adaptiveBatch = 200 // the largest claim where Config.Batch is 0
	smallBatch    = 10  // to which slow claims shrink
	slowClaim     = 500 * time.Millisecond
	claimBytes    = 16 << 20 // about the most that one claim reads
	queueHorizons = 4        // how long a lease may wait for a worker, in horizons of the forecast

	maxRetryLead        = 30 * time.Second // bounds how long first attempts are preferred after a flood of retries
	maxFirstAttemptsGap = 2 * time.Second  // between two searches for first attempts that find few
)

// task is a lease as the policy sees it.
type task[T any] struct {
	Item
	lease            T
	expires, started time.Time
}

// policy decides how much to claim, what to start and what to release. It has no clock, no goroutine
// and no lock, so a simulation can drive it. It keeps these invariants:
//
//   - It claims only what its workers are expected to start before the next claim returns, and releases
//     a lease that waits much longer. So no work waits here while a worker elsewhere is idle.
//   - While first attempts are due, retries get about half of the workers' time at most.
//   - Suspects start only as Suspects allows, and do not keep other work from being claimed.
type policy[T any] struct {
	workers, batch int
	leaseFor       time.Duration
	suspects       *Suspects

	queue   []*task[T] // claimed and not started, the oldest first
	last    *task[T]   // a last attempt that waits for other work to end; it does not expire
	running []*task[T]
	held    int // queued, running, or being finished or released

	forecast  forecast
	window    int // bounds the prefetch: 0 after a wrong forecast, and one more with each completion
	claimSize int // the largest claim, which shrinks while claims are slow or large

	retries      int           // among those held
	retryLead    time.Duration // by which retries have exceeded their share
	leadAt       time.Time     // when retryLead was computed
	noFirstUntil time.Time     // no first attempts are searched for until then
}

func newPolicy[T any](cfg Config) *policy[T] {
	batch := cmp.Or(cfg.Batch, adaptiveBatch)
	return &policy[T]{workers: cfg.Workers, batch: batch, leaseFor: cfg.LeaseFor, suspects: cfg.Suspects, window: 2 * batch, claimSize: batch}
}

// demand is what to claim now. Its Limit is 0 while a claim would be too small to be worth a command.
func (p *policy[T]) demand(now time.Time) Demand {
	if p.suspects.paused(now) {
		return Demand{}
	}
	batch := p.claimSize
	idle, prefetch, queued := p.workers-len(p.running), p.prefetch(now, min(p.window, 2*batch)), len(p.queue)
	if idle > 0 {
		queued = 0 // only suspects wait beside an idle worker
	}
	limit := min(idle+prefetch-queued, batch, p.workers+2*p.batch-p.held)
	if limit < max(min(prefetch/2, batch), 1) {
		return Demand{}
	}
	p.countRetries(now, 0)
	return Demand{Limit: limit, Idle: idle, FirstAttempts: p.retryLead > 0 && !now.Before(p.noFirstUntil)}
}

// prefetch is how many leases should be queued, up to a limit.
func (p *policy[T]) prefetch(now time.Time, limit int) int {
	n := (p.workers - len(p.running)) * p.forecast.starts(0)
	for i := 0; i < len(p.running) && n < limit; i++ {
		n += p.forecast.starts(now.Sub(p.running[i].started))
	}
	return min(n, limit)
}

// countRetries changes the number of held retries. Their lead grows while they hold more than half of
// the workers, and shrinks while they hold less.
func (p *policy[T]) countRetries(now time.Time, change int) {
	excess := 2*float64(min(p.retries, p.workers))/float64(p.workers) - 1
	lead := float64(p.retryLead) + excess*float64(now.Sub(p.leadAt))
	p.retryLead, p.leadAt, p.retries = time.Duration(min(max(lead, 0), float64(maxRetryLead))), now, p.retries+change
}

// add queues the result of a claim that was sent at a time. The caller then starts all it can.
func (p *policy[T]) add(now, sent time.Time, d Demand, tasks []*task[T]) {
	took := now.Sub(sent)
	if d.FirstAttempts && len(tasks) < d.Limit { // that query has passed over every due retry
		p.noFirstUntil = now.Add(min(max(10*took, maxHorizon), maxFirstAttemptsGap))
	}
	if len(tasks) == 0 {
		return
	}
	p.forecast.observeClaim(took)
	bytes := 0
	for _, t := range tasks {
		t.expires, bytes = now.Add(queueHorizons*p.forecast.horizon()), bytes+t.Bytes
		if t.isSuspect() { // it may be held back for long, and is claimed again each time
			t.expires = now.Add(queueHorizons * maxHorizon)
		}
		if t.Retry {
			p.countRetries(now, 1)
		}
	}
	p.queue, p.held = append(p.queue, tasks...), p.held+len(tasks)
	p.resize(took, bytes/len(tasks))
}

// resize keeps claims short enough not to time out on an overloaded server, and small enough for memory.
func (p *policy[T]) resize(took time.Duration, leaseBytes int) {
	size := 2 * p.claimSize
	if took > slowClaim {
		size = max(p.claimSize/2, smallBatch)
	} else if took > slowClaim/2 {
		size = max(p.claimSize, smallBatch)
	}
	p.claimSize = min(size, p.batch, max(claimBytes/max(leaseBytes, 1), 1))
}

// start takes the next task for an idle worker; nil: none may start.
func (p *policy[T]) start(now time.Time) *task[T] {
	if len(p.running) == p.workers {
		return nil
	}
	var t *task[T]
	if p.last == nil {
		if t = p.dequeue(now); t != nil && t.isSuspect() && t.LastAttempt {
			p.last, t = t, nil
		}
	}
	if p.last != nil && p.suspects.quiet(now) {
		p.last, t = nil, p.last
	}
	if t != nil {
		t.started, p.running = now, append(p.running, t)
		p.suspects.count(1)
	}
	return t
}

// dequeue takes the first task that suspects do not hold back.
func (p *policy[T]) dequeue(now time.Time) *task[T] {
	if len(p.queue) == 0 || p.suspects.paused(now) {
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

// complete frees the worker of a task.
func (p *policy[T]) complete(now time.Time, t *task[T]) {
	i := slices.Index(p.running, t)
	p.running = slices.Delete(p.running, i, i+1)
	p.window = min(p.window+1, 2*p.batch)
	p.forecast.observeWork(now.Sub(t.started))
	if p.suspects.count(-1); t.isSuspect() {
		p.suspects.dismiss(now, &t.Item)
	}
}

// forget is called when the lease of a task has ended.
func (p *policy[T]) forget(now time.Time, t *task[T]) {
	if p.held--; t.Retry {
		p.countRetries(now, -1)
	}
}

// expire takes the tasks that have waited too long out of the queue. That is all of them once every worker
// is overdue.
func (p *policy[T]) expire(now time.Time) []*task[T] {
	n := 0
	for n < len(p.queue) && !now.Before(p.queue[n].expires) {
		n++
	}
	if len(p.running) == p.workers && !now.Before(p.overdue()) {
		n = len(p.queue)
	}
	if n == 0 {
		return nil
	}
	expired := slices.Clone(p.queue[:n])
	p.queue, p.window = slices.Delete(p.queue, 0, n), 0
	return expired
}

// overdue is when the latest of the running tasks has taken longer than the forecast allows.
func (p *policy[T]) overdue() time.Time {
	return p.running[len(p.running)-1].started.Add(p.forecast.typical + p.forecast.horizon())
}

// clear takes all tasks that have not started.
func (p *policy[T]) clear(now time.Time) (unstarted []*task[T]) {
	if unstarted, p.queue = p.queue, nil; p.last != nil {
		p.suspects.dismiss(now, &p.last.Item)
		unstarted, p.last = append(unstarted, p.last), nil
	}
	return unstarted
}

// deadline is when expire and start have to be called again without another event; zero: never.
func (p *policy[T]) deadline(now time.Time) time.Time {
	switch {
	case len(p.queue) == 0 && p.last == nil:
		return time.Time{}
	case p.last != nil || len(p.running) < p.workers: // what it waits for may end in another runner
		return now.Add(minHorizon)
	}
	return earliest(p.queue[0].expires, p.overdue())
}
