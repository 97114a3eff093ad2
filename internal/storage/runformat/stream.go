package runformat

import (
	"crypto/sha256"
	"encoding/binary"
	"math"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Stream describes a run's log: the chunks that store the items of its stream. The run is committed with this value before the
// first chunk is written, so a run without a Stream has no chunks.
type Stream struct {
	// Origin is the generation that created the log, and is part of the _id of each chunk. It must stay the first field, because
	// StreamOriginMember finds it by that position.
	Origin bson.ObjectID `json:"origin"`
	Reruns int64         `json:"reruns,omitempty"` // how often Rerun has kept the log
	Start  int64         `json:"start,omitempty"`  // the last position before the latest Rerun, or else Base
	End    int64         `json:"end,omitempty"`    // the last position that the committing activation knew
	// Unresolved holds the steps that have written items at positions up to End, in an attempt that no checkpoint has confirmed yet. It
	// maps each step to its latest attempt, or to 0 if that attempt's items were discarded. It applies only while Generation is the
	// run's generation.
	Unresolved map[string]int64 `json:"unresolved,omitempty"`
	Generation bson.ObjectID    `json:"generation,omitzero"`
	TrimmedAt  int64            `json:"trimmed_at,omitempty"` // in Unix seconds: when a writer last deleted the expired chunks
	Rewound    int64            `json:"rewound,omitempty"`    // the last position before the latest Rewind
}

// StreamOriginMember is the name by which a search of a snapshot's text finds Stream.Origin. It includes the enclosing member and
// its unescaped quotes, so that the search cannot find a user's label named "origin" instead.
const StreamOriginMember = `stream":{"origin`

// NewStream returns an empty Stream that the given generation creates. Its positions begin at a number that stands for that generation, so
// that a position of a deleted run is not in the stream of a new run with the same ID. Each writer derives the same number, so two writers
// still compete for the first position.
//
// The number lies above the positions of older streams, which begin at 1. It also leaves space below 2^53, where JavaScript rounds.
func NewStream(origin bson.ObjectID) Stream {
	sum := sha256.Sum256(origin[:])
	base := 1<<40 + int64(binary.BigEndian.Uint64(sum[:])>>12)
	return Stream{Origin: origin, Start: base, End: base}
}

// Base returns the position before the first item that the log has ever had. It is 0 in older streams.
func (s Stream) Base() int64 {
	base := NewStream(s.Origin).Start
	if s.Start < base {
		return 0
	}
	return base
}

// Exists reports whether the run has a log.
func (s Stream) Exists() bool { return !s.Origin.IsZero() }

// MaxPosition returns the last position of the log that can belong to a run with the given status. For a DONE or CANCELLED run that
// is End, and any later chunk was written by an engine that had lost its lease. A FAILED run has no such limit, because Terminate
// may have ended it while a step was writing items beyond End.
func (s Stream) MaxPosition(status string) int64 {
	if status == Done || status == Cancelled {
		return s.End
	}
	return math.MaxInt64
}
