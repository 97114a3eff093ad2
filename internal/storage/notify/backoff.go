package notify

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/sharding"
	"github.com/execstore/mongostore/internal/base/wait"
)

// In a sharded cluster, the notification collection is on one shard, so all notifications load that shard. A busy sender therefore
// announces a quiet period, in which it sends nothing. During that period, listeners wake their subscribers by a timer instead of
// reading the collection.

const (
	quietWakeInterval = 50 * time.Millisecond // how often a listener wakes its subscribers in a quiet period
	minQuietPeriod    = 2 * quietWakeInterval
	maxQuietPeriod    = time.Second
	minSustainedLoad  = 8 * busySendInterval // a shorter burst is not sustained load
)

// sendPacer decides when a Notifier may send. While sendLoop is running, nothing else uses it.
type sendPacer struct {
	nextSendAt time.Time
	pausedFor  time.Duration // total pause under the current load; reset if a send is over quietWakeInterval after nextSendAt
	quiet      time.Duration // the period that the latest notification announced, or 0
}

// beginSend returns the quiet period to announce in the notification that is sent at now, or 0. The parameter calls is the number of
// Notify calls that the notification combines. Under sustained load, the period doubles with each send if mayBackOff returns true. The
// period returns to 0 once calls become rare, so that a lightly loaded store is notified without delay.
func (p *sendPacer) beginSend(now time.Time, calls int, mayBackOff func() bool) time.Duration {
	if isTrickle := time.Duration(calls)*minQuietPeriod < p.quiet; isTrickle || now.Sub(p.nextSendAt) > quietWakeInterval {
		p.endBackoff()
	}
	if p.pausedFor >= minSustainedLoad && mayBackOff() {
		p.quiet = min(max(2*p.quiet, minQuietPeriod), maxQuietPeriod)
	}
	return p.quiet
}

// endSend records that a send ended at now. A failed send cancels the quiet period, because no listener has received the
// announcement, and so none would wake its subscribers during the silence.
func (p *sendPacer) endSend(now time.Time, calls int, err error) {
	if err != nil {
		p.endBackoff()
	}
	pause := busySendInterval
	if calls == 1 && err == nil { // a long pause would combine nothing, and only delay a lone caller's next work
		pause = idleSendInterval
	}
	p.pausedFor += pause
	p.nextSendAt = now.Add(max(p.quiet, pause))
}

func (p *sendPacer) endBackoff() {
	p.pausedFor = 0
	p.quiet = 0
}

// isSharded reports whether notifications go through a router. Only sendLoop calls it.
func (n *Notifier) isSharded(ctx context.Context) bool {
	if n.routing == nil {
		server, err := mongox.Hello(ctx, n.coll.Database().Client())
		if err != nil {
			return false
		}
		n.routing = sharding.For(server.Router)
	}
	return n.routing.IsSharded()
}

// pauseBetweenReads waits after a batch of notifications was read; count is the size of that batch. If the batch announced a quiet
// period, the wait lasts that long, and wakes the subscribers every quietWakeInterval. The watchers poll meanwhile.
func (n *Notifier) pauseBetweenReads(ctx context.Context, count int, quiet time.Duration) {
	pause := idleReadInterval
	if count > 1 {
		pause = busyReadInterval
	}
	if quiet == 0 {
		wait.For(ctx, pause)
		return
	}
	n.isInQuietPeriod.Store(true)
	defer n.isInQuietPeriod.Store(false)
	n.watchers.wakeAll()
	for end := time.Now().Add(quiet); time.Now().Before(end) && wait.For(ctx, quietWakeInterval); {
		n.notifySubscribers(0, Commit{})
	}
}
