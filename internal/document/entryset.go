package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/rawbson"
)

// SeqSize is about how many bytes a sequence number of an EntrySet takes in an update.
const SeqSize = 32

// EntrySet is entries of one or more executions, for an update that serves them all. Two executions
// may have the same sequence number after the counters were restored, so its expressions compare
// each document with its own entries only. Only a set of one execution may hold timers.
type EntrySet struct {
	ids   []string
	keys  [][]Key
	index map[string]int
}

// Add adds entries of an execution.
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

// IDs gives the executions.
func (s *EntrySet) IDs() []string { return s.ids }

// entriesOf is a set for an update whose filter names the execution.
func entriesOf(keys ...Key) *EntrySet { return &EntrySet{ids: []string{""}, keys: [][]Key{keys}} }

// seqs is an expression for the current document's sequence numbers of a kind. It is nil if no
// execution has any.
func (s *EntrySet) seqs(kind Kind) bson.D {
	found := false
	appendSeqs := func(dst []byte, keys []Key) []byte {
		n := 0
		for _, k := range keys {
			if k.Kind == kind {
				dst, n, found = bsoncore.AppendInt64Element(dst, rawbson.Index(n), k.Seq), n+1, true
			}
		}
		return dst
	}
	var seqs bson.D
	if len(s.ids) == 1 {
		seqs = literal(array(func(dst []byte) []byte { return appendSeqs(dst, s.keys[0]) }))
	} else {
		lists := array(func(dst []byte) []byte {
			for i, keys := range s.keys {
				dst = rawbson.AppendArray(dst, rawbson.Index(i), func(dst []byte) []byte { return appendSeqs(dst, keys) })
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

// pendingIs is the condition that a document's pending events and spawns, as far as relays deliver
// them, compare to those in the set by an operator: $eq or $setIsSubset.
func (r *Rules) pendingIs(operator string, s *EntrySet) (conditions bson.D) {
	var all bson.A
	for _, kind := range Numbered {
		if !r.Relayed.Has(kind) {
			continue
		}
		if seqs := s.seqs(kind); seqs != nil {
			all = append(all, compare(mapped(orEmptyArray("$"+kind.Field()), "$$this.seq"), operator, seqs))
		} else {
			conditions = append(conditions, isEmpty(kind))
		}
	}
	if len(all) > 0 {
		conditions = append(conditions, e("$expr", and(all...)))
	}
	return conditions
}

// isEmpty is the condition that no entry of a numbered kind is pending.
func isEmpty(kind Kind) bson.E { return e(kind.Field()+".0", op("$exists", false)) }
