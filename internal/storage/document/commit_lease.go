package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// A commit can also take or remove its execution's lease, which saves a separate journaled write. Both add conditions to the
// commit's filter, for example that no relay holds the lease. If the filter then matches nothing, the cause may be one of those
// conditions and not a conflict. So the caller must resend the commit without the change to the lease.

// NewLease is a lease that a commit takes on the events that it emits.
type NewLease struct {
	Token string
	Until float64
}

// MayTakeLease reports whether the commit may take a lease on its own events. Such a lease covers only a few events, so the commit
// must add no spawn and no due timer. The commit must also ack nothing, and must not be made under an existing lease.
func (r *Rules) MayTakeLease(c *Commit) bool {
	if len(c.Emits) == 0 || len(c.Emits) > MaxFastPathEntries || !r.Relayed.Has(Outbox) || len(c.Spawns) > 0 {
		return false
	}
	timer, isArmed := c.EarliestTimer()
	return (!isArmed || timer > c.Now) && len(c.Acks.Keys) == 0 && c.Acks.Token == ""
}

// IsBusy reports whether doc, as projected by LoadFields, has a lease, a backoff, a pause or due work. A commit to such an
// execution should not try to take the lease, because its filter would fail and the commit would have to be resent.
func IsBusy(doc bson.Raw, now float64) bool {
	due, isPending := ReadSeconds(doc.Lookup("due_at"))
	return isPending && (due <= now || due == PausedDueAt || !rawbson.IsMissing(doc.Lookup("lease")))
}

// appendNewLease appends the lease that the commit takes, if any. The lease has the flag lease.queued, so that no crash is counted
// against the event if the process dies before the handler starts.
func (c *Commit) appendNewLease(dst []byte) []byte {
	if c.NewLease == nil {
		return dst
	}
	return rawbson.AppendDocument(dst, "lease", func(dst []byte) []byte {
		dst = bsoncore.AppendStringElement(dst, "token", c.NewLease.Token)
		dst = bsoncore.AppendDoubleElement(dst, "until", c.NewLease.Until)
		dst = bsoncore.AppendDoubleElement(dst, "claimed_at", c.Now)
		dst = rawbson.AppendInt(dst, "attempts", 1)
		dst = bsoncore.AppendBooleanElement(dst, "queued", true)
		return bsoncore.AppendDoubleElement(dst, "due", c.Now)
	})
}

// appendIdleConditions appends the conditions under which a commit may take the lease: the execution has no lease, pause or due
// entry. Otherwise the commit's events could be delivered before older entries. Checking due_at is not enough, because a process
// whose clock runs ahead may have stored a future due_at for a pending event.
func (r *Rules) appendIdleConditions(dst []byte, now float64) []byte {
	conditions := bson.D{e("lease", nil), notPausedFilter, e("due_at", op("$not", op("$lte", now)))}
	for _, kind := range SequencedKinds {
		if r.Relayed.Has(kind) {
			conditions = append(conditions, noPendingEntriesFilter(kind))
		}
	}
	return appendConditions(dst, conditions)
}

// EndsLease reports whether the commit also removes the lease, because it acks all entries and adds none.
func (c *Commit) EndsLease() bool {
	return c.Acks.MayEndLease && c.MayReplaceEvents && c.Mode == ModeUpdate && !c.needsPipelineUpdate()
}

// appendNothingLeftConditions appends further conditions for a commit that removes the lease and due_at, as in AckAll. The
// execution must have no timer and no pause, because both need due_at. It must also have no entry that was dead-lettered during
// this lease, because the commit would leave that dead letter behind although the delivery succeeded.
func (c *Commit) appendNothingLeftConditions(dst []byte) []byte {
	return appendConditions(dst, bson.D{e("timers", bson.D{}), e("dead.in_flight", op("$ne", c.Acks.Token)), notPausedFilter})
}

// scheduleFields are the fields that a commit removes when it ends the lease and leaves no entry pending.
var scheduleFields = []string{"lease", "due_at", "stuck_at", "timer_at", "timers_carried"}

func appendConditions(dst []byte, conditions bson.D) []byte {
	raw := rawbson.MustMarshal(conditions)
	return append(dst, raw[4:len(raw)-1]...)
}
