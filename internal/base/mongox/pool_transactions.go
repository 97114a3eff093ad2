package mongox

import (
	"context"
	"sync"
	"time"
)

const (
	commandsPerTransaction = 3                      // two writes and the commit, for a transaction that publishes an event
	maxCommitLatency       = 250 * time.Millisecond // caps a sample, so that one commit during an election does not skew the average
	backlogMemory          = time.Second
)

// RecordCommit records how long the commit of a transaction took, including its wait for a connection.
func (p *Pool) RecordCommit(took time.Duration) {
	mean := p.commitLatency.Load()
	now := time.Now()
	p.committedAt.Store(&now)
	p.commitLatency.CompareAndSwap(mean, mean+(int64(min(took, maxCommitLatency))-mean)/8) // may drop a concurrent sample
}

// RecordBacklog halves the limit of AdmitTransaction for the next second. An outbox.Bus calls it when deliveries pile up. A
// bus sends one claim at a time, so if publishers used every connection of a busy server, they would store events faster
// than the bus can claim them.
func (p *Pool) RecordBacklog() {
	now := time.Now()
	p.backlogSeenAt.Store(&now)
}

// AdmitTransaction waits until a transaction may begin, or returns ctx's error. Without a limit, each command of each
// transaction would queue for a connection behind all others, and under overload none would finish in time.
//
// A transaction counts toward the limit only for the time that its commands usually take. Otherwise callbacks that are slow
// for another reason, such as an HTTP call, would block other transactions while connections are idle.
func (p *Pool) AdmitTransaction(ctx context.Context) (release func(), err error) {
	slots := p.slots.Load()
	if slots == nil {
		return func() {}, nil
	}
	releaseSlot, err := takeSlot(ctx, slots.transactions)
	if err != nil {
		return nil, ctx.Err()
	}
	releaseBacklogSlot := func() {}
	if at := p.backlogSeenAt.Load(); at != nil && time.Since(*at) < backlogMemory {
		if releaseBacklogSlot, err = takeSlot(ctx, slots.transactionsDuringBacklog); err != nil {
			releaseSlot()
			return nil, ctx.Err()
		}
	}
	if p.openTransactions.Add(1) == 1 {
		p.decayCommitLatency()
	}
	releaseBoth := sync.OnceFunc(func() { releaseBacklogSlot(); releaseSlot() })
	timer := time.AfterFunc(commandsPerTransaction*time.Duration(p.commitLatency.Load()), releaseBoth)
	return func() { timer.Stop(); releaseBoth(); p.openTransactions.Add(-1) }, nil
}

// decayCommitLatency halves the recorded latency for each idle second. Otherwise the high latency of one burst would make
// the transactions of the next burst hold their slots too long. It keeps at least a sixteenth, because with a latency of
// zero, every slot would be freed at once and the limit would have no effect.
func (p *Pool) decayCommitLatency() {
	if at := p.committedAt.Swap(nil); at != nil {
		p.commitLatency.Store(p.commitLatency.Load() >> min(time.Since(*at)/time.Second, 4))
	}
}
