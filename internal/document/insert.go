package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/rawbson"
)

// NewDocument returns the document that a first commit inserts: harel's fields in harel's order, followed by
// the fields that only this library uses.
func (r *Rules) Insert(c *Commit) bson.Raw {
	start, dst := bsoncore.AppendDocumentStart(make([]byte, 0, 640+c.Size()+64*len(c.Timers)))
	dst = bsoncore.AppendStringElement(dst, "_id", c.ID)
	dst = bsoncore.AppendStringElement(dst, "definition_id", c.Promoted.DefinitionID)
	dst = rawbson.AppendWhole(dst, "version", c.Old+1)
	dst = c.appendData(dst)
	dst = rawbson.AppendArray(dst, "outbox", c.appendOutbox)
	dst = rawbson.AppendArray(dst, "spawns", c.appendSpawns)
	dst = rawbson.AppendArray(dst, "trace", func(dst []byte) []byte {
		if c.Trace == nil {
			return dst
		}
		return c.appendTrace(dst)
	})
	dst = rawbson.AppendArray(dst, "processed", func(dst []byte) []byte {
		if c.Processed == "" {
			return dst
		}
		return c.appendProcessed(dst)
	})
	dst = rawbson.AppendDocument(dst, "timers", func(dst []byte) []byte {
		for _, t := range c.Timers {
			if !t.Cancel {
				dst = bsoncore.AppendDoubleElement(dst, t.Field, t.At)
			}
		}
		return dst
	})
	return rawbson.End(r.appendNonHarelFields(dst, c), start)
}

func (r *Rules) appendNonHarelFields(dst []byte, c *Commit) []byte {
	dst = bsoncore.AppendStringElement(dst, "status", c.Promoted.Status)
	dst = rawbson.AppendTextOrNull(dst, "parent_id", c.Promoted.ParentID)
	dst = bsoncore.AppendStringElement(dst, "outcome", c.Promoted.Outcome)
	dst = bsoncore.AppendStringElement(dst, "active_path", c.Promoted.ActivePath)
	dst = bsoncore.AppendDoubleElement(dst, "updated_at", c.Now)
	dst = rawbson.AppendDocument(dst, "commits", func(dst []byte) []byte {
		return appendCommitID(dst, SlotKey(c.Old+1), c.Mark)
	})
	next := c.TraceIndex
	if c.Trace != nil {
		next++
	}
	dst = rawbson.AppendWhole(dst, "trace_next", next)
	dst = rawbson.AppendDocument(dst, "seq_hi", func(dst []byte) []byte {
		for _, kind := range Numbered {
			if c.Count(kind) > 0 {
				dst = rawbson.AppendWhole(dst, kind.Name(), c.Last(kind))
			}
		}
		return dst
	})
	if _, armed := c.Earliest(); armed && c.Carried != "" {
		dst = rawbson.AppendDocument(dst, "timers_carried", func(dst []byte) []byte {
			for _, t := range c.Timers {
				if !t.Cancel {
					dst = c.appendTimerCarried(dst, t.Field, t)
				}
			}
			return dst
		})
	}
	return r.appendMin(c.appendLabels(dst), c)
}
