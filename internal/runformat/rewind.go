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
}

// CurrentRewind returns the zero value unless a rewind has begun the run's generation.
func (s *State) CurrentRewind() Rewind {
	if s.Rewound.ValidIn != s.Generation {
		return Rewind{}
	}
	return s.Rewound
}
