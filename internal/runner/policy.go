package runner

import (
	"cmp"
	"math"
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
	prefetchTime = 200 * time.Millisecond // of work, at the measured rate
	maxQueueTime = 500 * time.Millisecond // after which a lease that has not started is released
	rateWindow   = time.Second            // time constant of the measured rate
	rampUp       = 16                     // leases that each recent completion allows to be prefetched

	adaptiveBatch = 200      // the largest claim where Config.Batch is 0
	claimBytes    = 16 << 20 // about the most that one claim reads
	maxRetryLead  = 30 * time.Second
)

// task is a lease as the policy sees it.
type task[T any] struct {
	Item
	lease   T
	claimed time.Time
}

// policy decides how much to claim, what to start and what to release. It has no clock, no goroutine
// and no lock, so a simulation can drive it. It keeps these invariants:
//
//   - It holds no more than its workers will start within prefetchTime, and no lease waits longer
//     than maxQueueTime. So no work waits here while a worker elsewhere is idle.
//   - Retries get half of the workers' time at most while first attempts are due.
//   - Suspects start only as Suspects allows, and do not keep other work from being claimed.
type policy[T any] struct {
	workers, batch int
	leaseFor       time.Duration
	suspects       *Suspects

	queue   []*task[T] // claimed and not started, the oldest first
	running int
	held    int // queued, running, or being finished or released
	retries int // among those held

	measured  time.Time // when the figures below were last brought up to date
	completed float64   // recent completions, decaying by rateWindow
	busy      float64   // recent seconds of work, decaying likewise; includes calls in flight
	leaseSize int       // mean bytes of the latest claim's leases

	retryLead    float64   // seconds by which retries have exceeded their share
	noFirstUntil time.Time // no first attempts are looked for until then
}

func newPolicy[T any](cfg Config) *policy[T] {
	return &policy[T]{workers: cfg.Workers, batch: cmp.Or(cfg.Batch, adaptiveBatch), leaseFor: cfg.LeaseFor, suspects: cfg.Suspects}
}

// advance accounts for the time since the last event.
func (p *policy[T]) advance(now time.Time) {
	elapsed := now.Sub(p.measured).Seconds()
	if elapsed <= 0 {
		return
	}
	window := rateWindow.Seconds()
	decay := math.Exp(-elapsed / window)
	p.completed *= decay
	p.busy = p.busy*decay + float64(p.running)*window*(1-decay)
	excess := 2*float64(min(p.retries, p.workers))/float64(p.workers) - 1
	p.retryLead = min(max(p.retryLead+excess*elapsed, 0), maxRetryLead.Seconds())
	p.measured = now
}

// prefetch is how many leases should be queued. It uses the rate at which busy workers complete
// leases, not the throughput, which a small prefetch would itself keep low.
func (p *policy[T]) prefetch(batch int) int {
	rate := float64(p.workers) * p.completed / max(p.busy, 1e-9)
	return int(min(rate*prefetchTime.Seconds(), rampUp*p.completed, float64(2*batch)))
}

// demand is what to claim now. Its Limit is 0 while a claim would be too small to be worth a command.
func (p *policy[T]) demand(now time.Time) Demand {
	p.advance(now)
	if p.suspects.pauseEnd().After(now) {
		return Demand{}
	}
	batch := min(p.batch, max(claimBytes/max(p.leaseSize, 1), 1))
	idle, prefetch, queued := p.workers-p.running, p.prefetch(batch), len(p.queue)
	if idle > 0 {
		queued = 0 // only suspects wait beside an idle worker
	}
	limit := min(idle+prefetch-queued, batch, p.workers+2*p.batch-p.held)
	if limit < max(min(prefetch/2, batch), 1) {
		return Demand{}
	}
	return Demand{Limit: limit, Idle: idle, FirstAttempts: p.retryLead > 0 && !now.Before(p.noFirstUntil)}
}

// add queues the result of a claim that was sent at a time. The caller then starts all it can.
func (p *policy[T]) add(now, sent time.Time, d Demand, tasks []*task[T]) {
	p.advance(now)
	if d.FirstAttempts && len(tasks) < d.Limit { // that query has passed over every due retry
		p.noFirstUntil = now.Add(min(max(10*now.Sub(sent), prefetchTime), 2*time.Second))
	}
	bytes := 0
	for _, t := range tasks {
		t.claimed, bytes = now, bytes+t.Bytes
		if p.held++; t.Retry {
			p.retries++
		}
	}
	if len(tasks) > 0 {
		p.queue, p.leaseSize = append(p.queue, tasks...), bytes/len(tasks)
	}
}

// start takes the next task for an idle worker; nil: none may start.
func (p *policy[T]) start(now time.Time) *task[T] {
	if p.running == p.workers || len(p.queue) == 0 || p.suspects.pauseEnd().After(now) {
		return nil
	}
	for i, t := range p.queue {
		if p.suspects.admit(now, &t.Item, p.workers, p.leaseFor) {
			p.advance(now)
			copy(p.queue[1:i+1], p.queue[:i])
			p.queue[0], p.queue = nil, p.queue[1:]
			p.running++
			return t
		}
	}
	return nil
}

// complete frees the worker of a task.
func (p *policy[T]) complete(now time.Time, t *task[T]) {
	p.advance(now)
	p.running--
	p.completed++
	p.suspects.leave(now, &t.Item)
}

// forget is called when the lease of a task has ended.
func (p *policy[T]) forget(now time.Time, t *task[T]) {
	p.advance(now)
	if p.held--; t.Retry {
		p.retries--
	}
}

// expire takes the tasks that have waited too long out of the queue. The measured rate was wrong
// then, so it is measured again.
func (p *policy[T]) expire(now time.Time) []*task[T] {
	n := slices.IndexFunc(p.queue, func(t *task[T]) bool { return now.Sub(t.claimed) < maxQueueTime })
	if n < 0 {
		n = len(p.queue)
	}
	if n == 0 {
		return nil
	}
	p.completed = 0
	expired := slices.Clone(p.queue[:n])
	p.queue = slices.Delete(p.queue, 0, n)
	return expired
}

// clear empties the queue.
func (p *policy[T]) clear() (queued []*task[T]) {
	queued, p.queue = p.queue, nil
	return queued
}

// nextExpiry is when expire has to be called; zero: nothing is queued.
func (p *policy[T]) nextExpiry() time.Time {
	if len(p.queue) == 0 {
		return time.Time{}
	}
	return p.queue[0].claimed.Add(maxQueueTime)
}
