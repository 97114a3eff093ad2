package runformat

import (
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Rewind records the call of flow.Engine.Rewind that has begun a generation.
type Rewind struct {
	ValidIn bson.ObjectID   `json:"valid_in"` // as in FirstOptions
	At      time.Time       `json:"at"`
	From    string          `json:"from"`
	Except  []string        `json:"except,omitempty"` // sorted
	Earlier []bson.ObjectID `json:"earlier"`          // the generations that rewinds have replaced, oldest first; kept children name them
	KeysIn  bson.ObjectID   `json:"keys_in,omitzero"` // equals ValidIn if the copied checkpoints record their idempotency keys
}

// LacksKeys reports whether the rewind of an earlier release has begun the run's generation. Its copies of checkpoints look like new ones.
func (s *State) LacksKeys() bool {
	rewind := s.CurrentRewind()
	return rewind.KeysIn != rewind.ValidIn
}

// CurrentRewind returns the zero value unless a rewind has begun the run's generation.
func (s *State) CurrentRewind() Rewind {
	if s.Rewound.ValidIn != s.Generation {
		return Rewind{}
	}
	return s.Rewound
}

// Exceptions lists the calls that rewinds have kept out of order. A later rewind may keep them again without naming them.
type Exceptions struct {
	ValidIn   bson.ObjectID `json:"valid_in"` // as in FirstOptions
	All       []string      `json:"all"`
	Unreached []string      `json:"unreached,omitempty"` // those that no replay has reached since the latest rewind
}

// CurrentExceptions returns the exceptions of the run's generation. An earlier release records only those of its latest rewind.
func (s *State) CurrentExceptions() Exceptions {
	if s.Exceptions.ValidIn == s.Generation {
		return s.Exceptions
	}
	except := s.CurrentRewind().Except
	return Exceptions{ValidIn: s.Generation, All: except, Unreached: except}
}
