package runformat

import (
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Rewind records the call of flow.Engine.Rewind that has begun a generation.
type Rewind struct {
	ValidIn bson.ObjectID `json:"valid_in"` // the generation in which this value applies; see FirstOptions
	At      time.Time     `json:"at"`
	From    string        `json:"from"`             // the call from which the run repeats
	Except  []string      `json:"except,omitempty"` // sorted
	// Earlier lists the generations that rewinds have replaced, oldest first. A child that a rewind has kept still names one of them
	// in its ParentLink.
	Earlier []bson.ObjectID `json:"earlier"`
	KeysIn  bson.ObjectID   `json:"keys_in,omitzero"` // equals ValidIn if the copied checkpoints record their idempotency keys
	// NextSeq is the lowest seq of a checkpoint that is newer than the rewind. It is absent in older runs.
	NextSeq int `json:"next_seq,omitempty"`
	// Dropped has the calls that this rewind or an earlier one has dropped, each with the NextSeq of that rewind. Each key is the shortHash
	// of a name, because a rewind may drop thousands of long names. It is absent in older runs.
	Dropped map[string]int `json:"dropped,omitempty"`
}

// LacksKeys reports whether the run's generation began with an older rewind, whose copied checkpoints lack their idempotency keys. A key
// that is computed from the current generation would then not be the key that the step used.
func (s *State) LacksKeys() bool {
	rewind := s.CurrentRewind()
	return rewind.KeysIn != rewind.ValidIn
}

// CurrentRewind returns the rewind that began the run's current generation, or the zero value if the generation began in another way.
func (s *State) CurrentRewind() Rewind {
	if s.Rewound.ValidIn != s.Generation {
		return Rewind{}
	}
	return s.Rewound
}

// Exceptions lists the calls whose checkpoints a rewind has kept on request (Rewind.Except), although they follow the call from
// which the run repeats. A later rewind may keep those calls even if its own Except does not name them.
type Exceptions struct {
	ValidIn   bson.ObjectID `json:"valid_in"` // the generation in which this value applies; see FirstOptions
	All       []string      `json:"all"`
	Unreached []string      `json:"unreached,omitempty"` // the calls in All that no replay has reached since the latest rewind
}

// CurrentExceptions returns the exceptions of the run's generation. An older run has only those of its latest rewind.
func (s *State) CurrentExceptions() Exceptions {
	if s.Exceptions.ValidIn == s.Generation {
		return s.Exceptions
	}
	except := s.CurrentRewind().Except
	return Exceptions{ValidIn: s.Generation, All: except, Unreached: except}
}
