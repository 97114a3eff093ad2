package document

import (
	"maps"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// An update that claims or acks many executions must check that each still has the entries that were read from it. That normally
// takes an $expr, which accounts for about a quarter of the server's cost of a delivery. This file builds a cheaper but stricter
// filter for the usual backlog, in which each execution has one entry.

// Observed is the part of a document that a claim has read and that later filters compare.
type Observed struct {
	Version     int64
	CommitID    CommitID // ID of the commit that created Version; zero if absent, or if the execution has dead letters
	Timers      bson.Raw // the timers field; nil if it is larger than MaxFastPathTimerBytes or no timer is due
	HasCommitID bool     // false if another library has created Version
}

func observe(r *Reader) (o Observed) {
	o.Version, _ = rawbson.WholeNumber(r.Field("version"))
	id := readCommitIDForVersion(r.Field("commits"), o.Version)
	o.HasCommitID = id.IsForVersion(o.Version)
	if o.HasCommitID && rawbson.IsMissing(r.Field("dead_at")) {
		o.CommitID = id
	}
	return o
}

const (
	minExecutionsToMatchByCommit = 16 // for fewer, the $expr is cheap enough
	maxVersionsToMatchByCommit   = 32 // each distinct version adds a branch that every document may have to test
)

// unchangedFilter returns conditions that match an execution in s if it still has the entries that were read.
func (r *Rules) unchangedFilter(s *EntrySet) bson.D {
	if cheaper := r.uncommittedSinceFilter(s); cheaper != nil {
		return cheaper
	}
	return r.pendingEntriesFilter("$eq", s)
}

// noOtherEntriesFilter returns conditions that match an execution in s if all its pending entries are in s.
func (r *Rules) noOtherEntriesFilter(s *EntrySet) bson.D {
	if cheaper := r.uncommittedSinceFilter(s); cheaper != nil {
		return cheaper
	}
	return r.pendingEntriesFilter("$setIsSubset", s)
}

// uncommittedSinceFilter returns conditions that match an execution in s if it has had no commit since it was
// read, and still has its one entry. It returns nil if s does not qualify.
//
// The filter lists the commit IDs and entries of all executions together, without pairing them. That is safe: commit
// IDs are unique, only a commit or Requeue adds an entry, and these executions had no dead letter to requeue. So if an
// execution has a listed commit ID and a listed entry, that entry is its own.
func (r *Rules) uncommittedSinceFilter(s *EntrySet) bson.D {
	if !s.MayMatchByCommit || len(s.executions) < minExecutionsToMatchByCommit {
		return nil
	}
	byVersion := map[int64][]*executionEntries{}
	for _, x := range s.executions {
		if x.observed.CommitID == (CommitID{}) || !x.hasOnlyOne(s.executions[0].keys) {
			return nil
		}
		byVersion[x.observed.Version] = append(byVersion[x.observed.Version], x)
	}
	if len(byVersion) > maxVersionsToMatchByCommit {
		return nil
	}
	var versions bson.A
	for _, version := range slices.Sorted(maps.Keys(byVersion)) {
		commitIDs := inFilter(byVersion[version], appendObservedCommitID)
		versions = append(versions, bson.D{e("version", version), e("commits."+SlotKey(version), commitIDs)})
	}
	return append(r.holdsOneListedEntryFilter(s), e("$or", versions))
}

// hasOnlyOne reports whether the execution has a single entry, and that entry has the same kind as like[0]. If it is a
// timer, no other timer may be stored, and the server must accept the timers field as a value of $in.
func (x *executionEntries) hasOnlyOne(like []Key) bool {
	if len(x.keys) != 1 || len(like) == 0 || x.keys[0].Kind != like[0].Kind {
		return false
	}
	if x.keys[0].Kind != Timers {
		return true
	}
	timers, _ := x.observed.Timers.Elements()
	return len(timers) == 1 && !strings.HasPrefix(timers[0].Key(), "$") // the Python library harel does not escape "$"
}

func (r *Rules) holdsOneListedEntryFilter(s *EntrySet) (conditions bson.D) {
	listed := s.executions[0].keys[0].Kind
	for _, kind := range SequencedKinds {
		if kind == listed {
			conditions = append(conditions, e(kind.Field(), op("$size", 1)), e(kind.Field()+".seq", inFilter(s.executions, appendFirstSeq)))
		} else if r.Relayed.Has(kind) {
			conditions = append(conditions, noPendingEntriesFilter(kind))
		}
	}
	if listed == Timers {
		conditions = append(conditions, e("timers", inFilter(s.executions, appendObservedTimers)))
	}
	return conditions
}

// inFilter returns an $in condition with one value for each execution.
func inFilter(executions []*executionEntries, appendValue func(dst []byte, index string, x *executionEntries) []byte) bson.D {
	return op("$in", buildArray(func(dst []byte) []byte {
		dst = slices.Grow(dst, len(executions)*SeqSize)
		for i, x := range executions {
			dst = appendValue(dst, rawbson.ArrayKey(i), x)
		}
		return dst
	}))
}

func appendObservedCommitID(dst []byte, index string, x *executionEntries) []byte {
	return appendCommitID(dst, index, x.observed.CommitID)
}

func appendFirstSeq(dst []byte, index string, x *executionEntries) []byte {
	return bsoncore.AppendInt64Element(dst, index, x.keys[0].Seq)
}

func appendObservedTimers(dst []byte, index string, x *executionEntries) []byte {
	return bsoncore.AppendDocumentElement(dst, index, x.observed.Timers)
}
