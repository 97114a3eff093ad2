package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/rawbson"
)

// SeqSize is the approximate number of bytes that each sequence number of an EntrySet adds to an update.
const SeqSize = 32

// EntrySet holds entries of one or more executions, so that one update can cover all their documents. A set
// that includes timers must hold only one execution.
//
// Entries are grouped by execution, because sequence numbers are not always unique. Two executions can share
// a number after the sequence counters are restored from a backup.
type EntrySet struct {
	executionIDs     []string
	keysPerExecution [][]Key
	indexByID        map[string]int
}

// Add adds entries of the execution with the given ID.
func (s *EntrySet) Add(id string, keys []Key) {
	if i, ok := s.indexByID[id]; ok {
		s.keysPerExecution[i] = append(s.keysPerExecution[i][:len(s.keysPerExecution[i]):len(s.keysPerExecution[i])], keys...)
		return
	}
	if s.indexByID == nil {
		s.indexByID = map[string]int{}
	}
	s.indexByID[id] = len(s.executionIDs)
	s.executionIDs, s.keysPerExecution = append(s.executionIDs, id), append(s.keysPerExecution, keys)
}

// IDs returns the IDs of the executions in the set.
func (s *EntrySet) IDs() []string { return s.executionIDs }

// newEntrySet returns a set without an execution ID, for an update whose filter selects a single execution.
func newEntrySet(keys ...Key) *EntrySet {
	return &EntrySet{executionIDs: []string{""}, keysPerExecution: [][]Key{keys}}
}

// seqNumbersExpr returns an expression for the sequence numbers of the set's events or spawns, or nil if the
// set has none of that kind. A set can span several executions, so the expression selects the numbers that
// belong to the document being updated.
func (s *EntrySet) seqNumbersExpr(kind Kind) bson.D {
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
	if len(s.executionIDs) == 1 {
		seqs = literal(buildArray(func(dst []byte) []byte { return appendSeqs(dst, s.keysPerExecution[0]) }))
	} else {
		lists := buildArray(func(dst []byte) []byte {
			for i, keys := range s.keysPerExecution {
				dst = rawbson.AppendArray(dst, rawbson.ArrayKey(i), func(dst []byte) []byte { return appendSeqs(dst, keys) })
			}
			return dst
		})
		seqs = op("$arrayElemAt", bson.A{literal(lists), op("$indexOfArray", bson.A{literal(s.executionIDs), "$_id"})})
	}
	if !found {
		return nil
	}
	return seqs
}

func (s *EntrySet) timerKeys() (timers []Key) {
	for _, keys := range s.keysPerExecution {
		for _, k := range keys {
			if k.Kind == Timers {
				timers = append(timers, k)
			}
		}
	}
	return timers
}

// pendingSeqsFilter returns conditions that compare a document's pending events and spawns with the given
// set, by sequence number. With "$eq" they must be the same. With "$setIsSubset" the set may hold more. Entry
// kinds that relays do not deliver are ignored.
func (r *Rules) pendingSeqsFilter(operator string, s *EntrySet) (conditions bson.D) {
	var all bson.A
	for _, kind := range SequencedKinds {
		if !r.Relayed.Has(kind) {
			continue
		}
		if seqs := s.seqNumbersExpr(kind); seqs != nil {
			all = append(all, compare(mapExpr(orEmptyArray("$"+kind.Field()), "$$this.seq"), operator, seqs))
		} else {
			conditions = append(conditions, noPendingEntriesFilter(kind))
		}
	}
	if len(all) > 0 {
		conditions = append(conditions, e("$expr", and(all...)))
	}
	return conditions
}

func noPendingEntriesFilter(kind Kind) bson.E { return e(kind.Field()+".0", op("$exists", false)) }
