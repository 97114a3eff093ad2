package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/rawbson"
)

// CommitFilter returns the compare-and-swap filter of a commit: the expected version, and every other
// assumption that the update relies on.
func (r *Rules) CommitFilter(c *Commit) bson.Raw {
	start, dst := bsoncore.AppendDocumentStart(make([]byte, 0, 192+len(c.ID)))
	dst = bsoncore.AppendStringElement(dst, "_id", c.ID)
	if c.Mode == ModeFillStub {
		dst = bsoncore.AppendNullElement(dst, "version")
	} else {
		dst = rawbson.AppendInt(dst, "version", c.OldVersion)
	}
	if c.Base.Version != 0 {
		dst = appendCommitID(dst, "commits."+SlotKey(c.OldVersion), c.Base.CommitID)
	}
	if c.Processed != "" && !c.AlreadyProcessed {
		dst = rawbson.AppendDocument(dst, "processed", func(dst []byte) []byte {
			return bsoncore.AppendStringElement(dst, "$ne", c.Processed)
		})
	}
	if c.Trace != nil && !c.ServerTraceIndex {
		dst = c.appendTraceGuard(dst)
	}
	dst = c.appendOrderGuard(dst)
	if c.Acks.Token != "" {
		dst = bsoncore.AppendStringElement(dst, "lease.token", c.Acks.Token)
	}
	if c.ReplacesEvents() {
		dst = r.appendOnlyAckedGuard(dst, c)
	}
	if c.needsPipeline() {
		dst = bsoncore.AppendDocumentElement(dst, "$expr", bsoncore.Document(c.typeGuard()))
	}
	return rawbson.EndDocument(c.appendAckGuards(dst), start)
}

// appendAckGuards appends conditions that the acked timers have not been reset, and that no acked entry has
// been dead-lettered. The second is omitted if the update removes dead letters.
func (c *Commit) appendAckGuards(dst []byte) []byte {
	for _, t := range c.AckedTimers {
		dst = rawbson.AppendDocument(dst, "timers."+t.Field, func(dst []byte) []byte {
			dst = bsoncore.AppendDoubleElement(dst, "$gte", t.At-TimeTolerance)
			return bsoncore.AppendDoubleElement(dst, "$lte", t.At+TimeTolerance)
		})
		if t.Leased {
			dst = rawbson.AppendDocument(dst, ackedTimersField+"."+t.Field, func(dst []byte) []byte {
				return bsoncore.AppendBooleanElement(dst, "$ne", true)
			})
		}
	}
	if c.RemovesDeadLetters {
		return dst
	}
	var seqs, times []bsoncore.Value // matching an unrelated dead letter only forces the slower pipeline update
	for _, k := range c.Acks.Keys {
		if k.Kind == Timers {
			times = append(times, bsoncore.Value{Type: bsoncore.TypeDouble, Data: bsoncore.AppendDouble(nil, k.At)})
		} else {
			seqs = append(seqs, bsoncore.Value{Type: bsoncore.TypeInt64, Data: bsoncore.AppendInt64(nil, k.Seq)})
		}
	}
	return appendNoneOf(appendNoneOf(dst, "dead.seq", seqs), "dead.fire_at", times)
}

// appendNoneOf appends a $nin condition on path, unless values is empty.
func appendNoneOf(dst []byte, path string, values []bsoncore.Value) []byte {
	if len(values) == 0 {
		return dst
	}
	return rawbson.AppendDocument(dst, path, func(dst []byte) []byte { return bsoncore.BuildArrayElement(dst, "$nin", values...) })
}

// AppliedFilter matches the document if it contains this commit, or if later commits have reused its slot.
func (c *Commit) AppliedFilter() bson.D {
	return append(ByID(c.ID), containsCommit(c.OldVersion+1, c.CommitID))
}

// containsCommit returns a condition that commit id created version, or that its slot has been reused.
func containsCommit(version int64, id CommitID) bson.E {
	return e("$or", bson.A{op("commits."+SlotKey(version), bson.ObjectID(id)), op("version", op("$gte", version+CommitSlots))})
}

// appendTraceGuard appends a condition that the trace step's index is still the next free index.
func (c *Commit) appendTraceGuard(dst []byte) []byte {
	if c.hasTraceNext {
		return rawbson.AppendInt(dst, "trace_next", c.TraceIndex)
	}
	return bsoncore.AppendNullElement(dst, "trace_next")
}

// appendOrderGuard appends conditions that all stored sequence numbers are lower than the new ones. A kind
// whose seq_hi is known needs none: the version and commit ID conditions prove it unchanged.
func (c *Commit) appendOrderGuard(dst []byte) []byte {
	for _, kind := range SequencedKinds {
		if c.Count(kind) == 0 || c.Base.Version != 0 && c.Base.SeqHigh[kind] != 0 {
			continue
		}
		higher := func(dst []byte) []byte { return rawbson.AppendInt(dst, "$gte", c.FirstSeq[kind]) }
		appendNot := func(path string, condition func([]byte) []byte) {
			dst = rawbson.AppendDocument(dst, path, func(dst []byte) []byte { return rawbson.AppendDocument(dst, "$not", condition) })
		}
		appendNot("seq_hi."+kind.Name(), higher)
		appendNot(kind.Field()+".seq", higher)
		appendNot("dead", func(dst []byte) []byte {
			return rawbson.AppendDocument(dst, "$elemMatch", func(dst []byte) []byte {
				return rawbson.AppendDocument(bsoncore.AppendStringElement(dst, "kind", kind.Name()), "seq", higher)
			})
		})
	}
	return dst
}

// appendOnlyAckedGuard appends conditions that no events or spawns are pending other than the acked events.
func (r *Rules) appendOnlyAckedGuard(dst []byte, c *Commit) []byte {
	acked := c.Acks.Seqs[Outbox]
	conditions := op("outbox", bson.D{e("$not", op("$elemMatch", op("seq", op("$nin", append([]int64{}, acked...))))), e("$size", len(acked))})
	if r.Relayed.Has(Spawns) {
		conditions = append(conditions, noEntries(Spawns))
	}
	for _, condition := range conditions {
		dst = bsoncore.AppendDocumentElement(dst, condition.Key, bsoncore.Document(rawbson.MustMarshal(condition.Value.(bson.D))))
	}
	return dst
}

// appendCommitID appends id, or null if id is zero. In a filter, null also matches an absent slot.
func appendCommitID(dst []byte, key string, id CommitID) []byte {
	if id == (CommitID{}) {
		return bsoncore.AppendNullElement(dst, key)
	}
	return bsoncore.AppendObjectIDElement(dst, key, bson.ObjectID(id))
}
