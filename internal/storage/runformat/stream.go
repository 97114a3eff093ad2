package runformat

import (
	"math"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Stream describes a run's log of items. It is committed before the log's first chunk, so a run without it has no log.
type Stream struct {
	// Origin is the generation that created the log. It is part of the _id of each chunk, and must stay the first member.
	Origin bson.ObjectID `json:"origin"`
	Reruns int64         `json:"reruns,omitempty"` // how often Rerun has kept the log
	Start  int64         `json:"start,omitempty"`  // the last position before the latest Rerun
	End    int64         `json:"end,omitempty"`    // the last position that the committing activation knew
	// Unresolved has the steps with items up to End that no checkpoint has confirmed. The value is the step's latest attempt,
	// or 0 if that is discarded. It is valid only in Generation.
	Unresolved map[string]int64 `json:"unresolved,omitempty"`
	Generation bson.ObjectID    `json:"generation,omitzero"`
	TrimmedAt  int64            `json:"trimmed_at,omitempty"` // in Unix seconds: when a writer last deleted the expired chunks
	Rewound    int64            `json:"rewound,omitempty"`    // the last position before the latest Rewind
}

// StreamOriginMember is the name by which a search of a snapshot's text finds Stream.Origin. No label can match it.
const StreamOriginMember = `stream":{"origin`

// Exists reports whether the run has a log.
func (s Stream) Exists() bool { return !s.Origin.IsZero() }

// MaxPosition returns the last position that can belong to a run with the given status. A later chunk comes from a former lease
// holder. A FAILED run has no limit, because it may have been terminated during a step.
func (s Stream) MaxPosition(status string) int64 {
	if status == Done || status == Cancelled {
		return s.End
	}
	return math.MaxInt64
}
