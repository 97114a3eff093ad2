package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// A commit can take or end its execution's lease, which saves a journaled write. Either needs further conditions in the
// filter, so a commit that matches nothing must be resent without it.

// NewLease is a lease that a commit takes on the events that it emits.
type NewLease struct {
	Token string
	Until float64
}

// MayTakeLease reports whether a lease could cover all due work of the commit.
func (r *Rules) MayTakeLease(c *Commit) bool {
	if len(c.Emits) == 0 || len(c.Emits) > MaxFastPathEntries || !r.Relayed.Has(Outbox) || len(c.Spawns) > 0 {
		return false
	}
	timer, isArmed := c.EarliestTimer()
	return (!isArmed || timer > c.Now) && len(c.Acks.Keys) == 0 && c.Acks.Token == ""
}

// IsBusy reports whether doc, as projected by LoadFields, has a lease, a backoff, a pause or due work.
func IsBusy(doc bson.Raw, now float64) bool {
	due, isPending := ReadSeconds(doc.Lookup("due_at"))
	return isPending && (due <= now || due == PausedDueAt || !rawbson.IsMissing(doc.Lookup("lease")))
}

// appendNewLease appends the lease that the commit takes, if any. The lease is marked as queued, because the process may
// die before a handler starts.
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

// appendIdleConditions requires that the execution has no lease, pause or due entry, which the new lease would overtake.
// It checks the entries as well as due_at, which another process may have written by a clock that runs ahead.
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

// appendNothingLeftConditions adds to appendNoUnackedEntriesCondition what AckAll requires for removing a lease.
func (c *Commit) appendNothingLeftConditions(dst []byte) []byte {
	return appendConditions(dst, bson.D{e("timers", bson.D{}), e("dead.in_flight", op("$ne", c.Acks.Token)), notPausedFilter})
}

// scheduleFields are the fields that an execution without a lease and without entries lacks.
var scheduleFields = []string{"lease", "due_at", "stuck_at", "timer_at", "timers_carried"}

func appendConditions(dst []byte, conditions bson.D) []byte {
	raw := rawbson.MustMarshal(conditions)
	return append(dst, raw[4:len(raw)-1]...)
}
