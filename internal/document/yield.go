package document

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// A relay whose turn runs out of time leaves one of two hints for the next lease:
//
//   - lease.carry lowers how many events and spawns that lease reads, to about as many as it will get to.
//   - lease.round names the last entry of each kind that was left over. The next lease carries no newer ones.
//     Else a steady flow of new events would keep a due timer from firing, and one of spawns the events.

// nearlyFull is the size in bytes from which a dead letter may not fit a document.
const nearlyFull = 16<<20 - 64<<10

// carry is lease.carry in a claim. A retry after an error carries one entry. It is not limited after a crash,
// which any entry may have caused; in a nearly full document, where acks may have to make space; or while
// it would hide a due timer.
func carry(now float64) bson.D {
	retry := cond(compare(op("$bsonSize", "$$ROOT"), "$lt", nearlyFull), 1, remove)
	hint := cond(compare(orElse("$timer_at", float64(lastSecond)), "$lte", now), remove, "$lease.carry")
	return cond(followsCrash, remove, cond(and("$$tried", compare("$lease.attempts", "$gt", 0)), retry, hint))
}

// Yielded is a lease without a holder that sends its execution to the end of the queue. The turn has
// delivered n entries, and left those in rest.
func Yielded(now float64, n int, rest []Key) bson.D {
	lease := op("until", now)
	if first, last := rest[0], rest[len(rest)-1]; first.Kind == Outbox && last.Kind == Outbox {
		lease = append(lease, e("carry", int32(min(2*n, LeaseEntries))))
	} else {
		lease = append(lease, e("round", roundOf(rest)))
	}
	return literal(lease) // $set would merge a plain document into the stored lease, and keep the token
}

func roundOf(rest []Key) (round bson.D) {
	for i, k := range rest {
		switch {
		case i+1 < len(rest) && rest[i+1].Kind == k.Kind:
		case k.Kind == Timers:
			round = append(round, e(k.Kind.Field(), k.At))
		default:
			round = append(round, e(k.Kind.Field(), k.Seq))
		}
	}
	return round
}

// inRound is Pending limited to a round, unless there is none or nothing of it is left. It reads each kind
// by itself, because many new entries of one would hide the next.
func (r *Rules) inRound(doc bson.Raw, now float64, round bson.RawValue) Work {
	if round.Type != bson.TypeEmbeddedDocument {
		return r.Pending(doc, now)
	}
	var of [3]Work
	for kind := range of {
		one := *r
		one.Relayed &= 1 << kind
		of[kind] = one.Pending(doc, now)
	}
	last, timed := ReadSeconds(rawbson.Inside(round, "timers"))
	w := Work{
		Spawns: upTo(of[Spawns].Spawns, rawbson.Inside(round, "spawns")), Outbox: upTo(of[Outbox].Outbox, rawbson.Inside(round, "outbox")),
		Timers:  slices.DeleteFunc(of[Timers].Timers, func(t Armed) bool { return !timed || t.At > last }),
		Misfits: slices.Concat(of[Spawns].Misfits, of[Outbox].Misfits, of[Timers].Misfits), More: true,
	}
	if len(w.Spawns)+len(w.Outbox)+len(w.Timers) == 0 {
		return r.Pending(doc, now)
	}
	return w
}

// upTo returns the entries before the first one whose sequence number is above last.
func upTo(entries []bson.RawValue, last bson.RawValue) []bson.RawValue {
	limit, _ := rawbson.WholeNumber(last)
	newer := slices.IndexFunc(entries, func(entry bson.RawValue) bool {
		seq, _ := rawbson.WholeNumber(rawbson.Inside(entry, "seq"))
		return seq > limit
	})
	if newer < 0 {
		return entries
	}
	return entries[:newer]
}
