package runformat

import "go.mongodb.org/mongo-driver/v2/bson"

// Redo records that flow.Engine.Redo has begun a generation, and what that generation must know about the failed ones that it repeats.
type Redo struct {
	ValidIn bson.ObjectID `json:"valid_in"` // the generation in which this value applies; see FirstOptions
	Count   int64         `json:"count"`    // how many of the latest State.Restarts were redos
	// Choices maps the name of each Select that has chosen a signal to the name of that signal.
	Choices map[string]string `json:"choices,omitempty"`
}

// CurrentRedo returns the redo that began the run's current generation, or one that rewinds have replaced since. Otherwise it returns the
// zero value.
func (s *State) CurrentRedo() Redo {
	if s.Redone.ValidIn != s.Generation {
		return Redo{}
	}
	return s.Redone
}
