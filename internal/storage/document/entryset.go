package document

import (
	"iter"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// SeqSize is the approximate number of bytes that each sequence number of an EntrySet adds to an update.
const SeqSize = 32

// SizeInUpdate returns an upper estimate of the bytes that the entry adds to an update that acks it.
func (k Key) SizeInUpdate() int {
	if k.Kind != Timers {
		return SeqSize
	}
	return timerSizeInUpdate(k.Names[0])
}

func timerSizeInUpdate(name string) int {
	const (
		copiesOfName = 8
		fixedBytes   = 512
	)
	return copiesOfName*len(name) + fixedBytes
}

// EntrySet holds entries of one or more executions, so that one update can cover all their documents.
//
// Entries are grouped by execution, because they are not unique. Timers often have the same name and time,
// and two executions can share a sequence number after the counters are restored from a backup.
type EntrySet struct {
	// MayMatchByCommit lets FastClaim and AckAll use a cheaper filter (see unchanged.go). That filter is stricter: it
	// rejects an execution after any commit, even one that added no entries.
	MayMatchByCommit bool

	executionIDs []string
	executions   []*executionEntries
	indexByID    map[string]int
}

type executionEntries struct {
	keys     []Key
	observed Observed
}

// EmptyEntrySet returns an empty set with space for n executions.
func EmptyEntrySet(n int, mayMatchByCommit bool) *EntrySet {
	return &EntrySet{
		MayMatchByCommit: mayMatchByCommit,
		executionIDs:     make([]string, 0, n), executions: make([]*executionEntries, 0, n), indexByID: make(map[string]int, n),
	}
}

// Add adds entries of the execution with the given ID. FastClaim and AckAll require observed.Timers if the
// set includes any timer.
func (s *EntrySet) Add(id string, keys []Key, observed Observed) {
	if i, ok := s.indexByID[id]; ok {
		s.executions[i].keys = slices.Concat(s.executions[i].keys, keys)
		return
	}
	if s.indexByID == nil {
		s.indexByID = map[string]int{}
	}
	s.indexByID[id] = len(s.executionIDs)
	s.executionIDs = append(s.executionIDs, id)
	s.executions = append(s.executions, &executionEntries{keys, observed})
}

// IDs returns the IDs of the executions in the set.
func (s *EntrySet) IDs() []string { return s.executionIDs }

// newEntrySet returns a set without an execution ID, for an update whose filter selects a single execution.
func newEntrySet(keys ...Key) *EntrySet {
	return &EntrySet{executionIDs: []string{""}, executions: []*executionEntries{{keys: keys}}}
}

// keys yields the entries of one kind in all executions.
func (s *EntrySet) keys(kind Kind) iter.Seq[Key] {
	return func(yield func(Key) bool) {
		for _, x := range s.executions {
			for _, k := range x.keys {
				if k.Kind == kind && !yield(k) {
					return
				}
			}
		}
	}
}

func (s *EntrySet) has(kind Kind) bool {
	for range s.keys(kind) {
		return true
	}
	return false
}

// perExecutionExpr returns an expression for the value that belongs to the document being updated.
func (s *EntrySet) perExecutionExpr(valueOf func(*executionEntries) bson.RawValue) bson.D {
	values := make([]bson.RawValue, len(s.executions))
	for i, x := range s.executions {
		values[i] = valueOf(x)
	}
	if !slices.ContainsFunc(values, func(v bson.RawValue) bool { return !v.Equal(values[0]) }) {
		return literal(values[0])
	}
	all := buildArray(func(dst []byte) []byte {
		for i, v := range values {
			dst = append(bsoncore.AppendHeader(dst, bsoncore.Type(v.Type), rawbson.ArrayKey(i)), v.Value...)
		}
		return dst
	})
	return valueForExecutionExpr(s.executionIDs, all)
}

// entriesExpr returns an expression for an array with one element for each of the document's entries of one
// kind in the set. It returns nil if no execution has an entry of that kind.
func (s *EntrySet) entriesExpr(kind Kind, appendElement func(dst []byte, index string, k Key) []byte) bson.D {
	if !s.has(kind) {
		return nil
	}
	return s.perExecutionExpr(func(x *executionEntries) bson.RawValue {
		return buildArray(func(dst []byte) []byte {
			n := 0
			for _, k := range x.keys {
				if k.Kind == kind {
					dst = appendElement(dst, rawbson.ArrayKey(n), k)
					n++
				}
			}
			return dst
		})
	})
}

// seqNumbersExpr is entriesExpr for the sequence numbers of events or spawns.
func (s *EntrySet) seqNumbersExpr(kind Kind) bson.D {
	return s.entriesExpr(kind, func(dst []byte, index string, k Key) []byte { return bsoncore.AppendInt64Element(dst, index, k.Seq) })
}

// storedTimersExpr returns an expression for the document's timers field as the claim read it.
func (s *EntrySet) storedTimersExpr() bson.D {
	return s.perExecutionExpr(func(x *executionEntries) bson.RawValue {
		return bson.RawValue{Type: bson.TypeEmbeddedDocument, Value: x.observed.Timers}
	})
}

// pendingEntriesFilter returns conditions that compare the sequence numbers of a document's pending events and spawns with those in
// s. With the operator "$eq", they must be the same. With "$setIsSubset", s may hold more than the document. Entry kinds that
// relays do not deliver are ignored. If s includes timers, the timers field must be as the claim read it.
func (r *Rules) pendingEntriesFilter(operator string, s *EntrySet) (conditions bson.D) {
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
	if s.has(Timers) {
		all = append(all, compare("$timers", "$eq", s.storedTimersExpr()))
	}
	if len(all) > 0 {
		conditions = append(conditions, e("$expr", and(all...)))
	}
	return conditions
}

func noPendingEntriesFilter(kind Kind) bson.E { return e(kind.Field()+".0", op("$exists", false)) }
