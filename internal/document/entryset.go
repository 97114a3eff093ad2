package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/rawbson"
)

// SeqSize is the approximate number of bytes that each sequence number of an EntrySet adds to an update.
const SeqSize = 32

// EntrySet holds entries of one or more executions for a single multi-document update. Two executions can
// share a sequence number after the counters are restored from a backup, so each document is compared only
// with its own entries. A set with timers must hold only one execution.
type EntrySet struct {
	ids   []string
	keys  [][]Key
	index map[string]int
}

// Add adds entries of the execution with the given ID.
func (s *EntrySet) Add(id string, keys []Key) {
	if i, ok := s.index[id]; ok {
		s.keys[i] = append(s.keys[i][:len(s.keys[i]):len(s.keys[i])], keys...)
		return
	}
	if s.index == nil {
		s.index = map[string]int{}
	}
	s.index[id] = len(s.ids)
	s.ids, s.keys = append(s.ids, id), append(s.keys, keys)
}

// IDs returns the IDs of the executions in the set.
func (s *EntrySet) IDs() []string { return s.ids }

// entriesOf returns a set for an update whose filter already selects a single execution.
func entriesOf(keys ...Key) *EntrySet { return &EntrySet{ids: []string{""}, keys: [][]Key{keys}} }

// seqs returns an expression for the sequence numbers of a kind that the set holds for the current document.
// It returns nil if the set has no entry of that kind.
func (s *EntrySet) seqs(kind Kind) bson.D {
	found := false
	appendSeqs := func(dst []byte, keys []Key) []byte {
		n := 0
		for _, k := range keys {
			if k.Kind == kind {
				dst, n, found = bsoncore.AppendInt64Element(dst, rawbson.ArrayKey(n), k.Seq), n+1, true
			}
		}
		return dst
	}
	var seqs bson.D
	if len(s.ids) == 1 {
		seqs = literal(buildArray(func(dst []byte) []byte { return appendSeqs(dst, s.keys[0]) }))
	} else {
		lists := buildArray(func(dst []byte) []byte {
			for i, keys := range s.keys {
				dst = rawbson.AppendArray(dst, rawbson.ArrayKey(i), func(dst []byte) []byte { return appendSeqs(dst, keys) })
			}
			return dst
		})
		seqs = op("$arrayElemAt", bson.A{literal(lists), op("$indexOfArray", bson.A{literal(s.ids), "$_id"})})
	}
	if !found {
		return nil
	}
	return seqs
}

func (s *EntrySet) timers() (timers []Key) {
	for _, keys := range s.keys {
		for _, k := range keys {
			if k.Kind == Timers {
				timers = append(timers, k)
			}
		}
	}
	return timers
}

// comparePending returns conditions that compare a document's pending events and spawns with those in s,
// using the operator $eq or $setIsSubset. Kinds that relays do not deliver are ignored.
func (r *Rules) comparePending(operator string, s *EntrySet) (conditions bson.D) {
	var all bson.A
	for _, kind := range SequencedKinds {
		if !r.Relayed.Has(kind) {
			continue
		}
		if seqs := s.seqs(kind); seqs != nil {
			all = append(all, compare(mapped(orEmptyArray("$"+kind.Field()), "$$this.seq"), operator, seqs))
		} else {
			conditions = append(conditions, noEntries(kind))
		}
	}
	if len(all) > 0 {
		conditions = append(conditions, e("$expr", and(all...)))
	}
	return conditions
}

// noEntries returns a condition that matches if no event or spawn of the given kind is pending.
func noEntries(kind Kind) bson.E { return e(kind.Field()+".0", op("$exists", false)) }
