package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/rawbson"
)

// Filter is what must still be true when the commit is applied: the version, and whatever
// else its update relies on.
func (r *Rules) Filter(c *Commit) bson.Raw {
	start, dst := bsoncore.AppendDocumentStart(make([]byte, 0, 192+len(c.ID)))
	dst = bsoncore.AppendStringElement(dst, "_id", c.ID)
	if c.Mode == ToFill {
		dst = bsoncore.AppendNullElement(dst, "version")
	} else {
		dst = rawbson.AppendWhole(dst, "version", c.Old)
	}
	if c.Base.Version != 0 {
		dst = appendSlot(dst, "commits."+SlotKey(c.Old), c.Base.Slot)
	}
	if c.Processed != "" && !c.AlreadyProcessed {
		dst = rawbson.AppendDocument(dst, "processed", func(dst []byte) []byte {
			return bsoncore.AppendStringElement(dst, "$ne", c.Processed)
		})
	}
	if c.Trace != nil && !c.ServerNumbers {
		dst = c.appendTraceGuard(dst)
	}
	dst = c.appendOrderGuard(dst)
	if c.Acks.Token != "" {
		dst = bsoncore.AppendStringElement(dst, "lease.token", c.Acks.Token)
	}
	if c.ReplacesEvents() {
		dst = r.appendOnlyAcked(dst, c)
	}
	if c.needsPipeline() {
		dst = bsoncore.AppendDocumentElement(dst, "$expr", bsoncore.Document(c.soundness()))
	}
	return rawbson.End(c.appendAckGuards(dst), start)
}

// appendAckGuards demands that the acked timers are still those that fired, and that no acked entry was
// buried, unless the update removes dead letters.
func (c *Commit) appendAckGuards(dst []byte) []byte {
	for _, t := range c.AckedTimers {
		dst = rawbson.AppendDocument(dst, "timers."+t.Field, func(dst []byte) []byte {
			dst = bsoncore.AppendDoubleElement(dst, "$gte", t.At-Nanosecond)
			return bsoncore.AppendDoubleElement(dst, "$lte", t.At+Nanosecond)
		})
		if t.Leased {
			dst = rawbson.AppendDocument(dst, ackedTimers+"."+t.Field, func(dst []byte) []byte {
				return bsoncore.AppendBooleanElement(dst, "$ne", true)
			})
		}
	}
	if c.RemovesLetters {
		return dst
	}
	var seqs, times []bsoncore.Value // a false match only costs the commit its slower form
	for _, k := range c.Acks.Keys {
		if k.Kind == Timers {
			times = append(times, bsoncore.Value{Type: bsoncore.TypeDouble, Data: bsoncore.AppendDouble(nil, k.At)})
		} else {
			seqs = append(seqs, bsoncore.Value{Type: bsoncore.TypeInt64, Data: bsoncore.AppendInt64(nil, k.Seq)})
		}
	}
	return appendNoneOf(appendNoneOf(dst, "dead.seq", seqs), "dead.fire_at", times)
}

// appendNoneOf demands that a path holds none of some values.
func appendNoneOf(dst []byte, path string, values []bsoncore.Value) []byte {
	if len(values) == 0 {
		return dst
	}
	return rawbson.AppendDocument(dst, path, func(dst []byte) []byte { return bsoncore.BuildArrayElement(dst, "$nin", values...) })
}

// IsThere finds the document while the commit stands in it, or others have built on it since.
func (c *Commit) IsThere() bson.D { return append(ByID(c.ID), holdsCommit(c.Old+1, c.Mark)) }

// holdsCommit is the condition that a version was made by a commit, or that its slot was used again since.
func holdsCommit(version int64, id CommitID) bson.E {
	return e("$or", bson.A{op("commits."+SlotKey(version), bson.ObjectID(id)), op("version", op("$gte", version+Slots))})
}

// appendTraceGuard demands that the index which the step carries is still the next one.
func (c *Commit) appendTraceGuard(dst []byte) []byte {
	if c.traceStored {
		return rawbson.AppendWhole(dst, "trace_next", c.TraceIndex)
	}
	return bsoncore.AppendNullElement(dst, "trace_next")
}

// appendOrderGuard demands that the document shows no number as high as the new ones. Where
// seq_hi is known it is left out: version and slot say that it still stands.
func (c *Commit) appendOrderGuard(dst []byte) []byte {
	for _, kind := range Numbered {
		if c.Count(kind) == 0 || c.Base.Version != 0 && c.Base.SeqHigh[kind] != 0 {
			continue
		}
		higher := func(dst []byte) []byte { return rawbson.AppendWhole(dst, "$gte", c.Firsts[kind]) }
		none := func(path string, what func([]byte) []byte) {
			dst = rawbson.AppendDocument(dst, path, func(dst []byte) []byte { return rawbson.AppendDocument(dst, "$not", what) })
		}
		none("seq_hi."+kind.Name(), higher)
		none(kind.Field()+".seq", higher)
		none("dead", func(dst []byte) []byte {
			return rawbson.AppendDocument(dst, "$elemMatch", func(dst []byte) []byte {
				return rawbson.AppendDocument(bsoncore.AppendStringElement(dst, "kind", kind.Name()), "seq", higher)
			})
		})
	}
	return dst
}

// appendOnlyAcked demands that nothing else is to be delivered than the events that are acked.
func (r *Rules) appendOnlyAcked(dst []byte, c *Commit) []byte {
	acked := c.Acks.Seqs[Outbox]
	conditions := op("outbox", bson.D{e("$not", op("$elemMatch", op("seq", op("$nin", append([]int64{}, acked...))))), e("$size", len(acked))})
	if r.Relayed.Has(Spawns) {
		conditions = append(conditions, isEmpty(Spawns))
	}
	for _, condition := range conditions {
		dst = bsoncore.AppendDocumentElement(dst, condition.Key, bsoncore.Document(rawbson.Must(condition.Value.(bson.D))))
	}
	return dst
}

// appendSlot writes a commit id; the zero one is null, which also matches a slot that is absent.
func appendSlot(dst []byte, key string, id CommitID) []byte {
	if id == (CommitID{}) {
		return bsoncore.AppendNullElement(dst, key)
	}
	return bsoncore.AppendObjectIDElement(dst, key, bson.ObjectID(id))
}
