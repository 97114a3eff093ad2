package runformat

import (
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// EndedPeriod describes a former generation of a run, whose checkpoints are kept for operators. "Period" is the public API's word for a
// generation. An EndedPeriod must hold no text that a user supplies. Queries take the first "]" as the end of State.EndedPeriods in the
// snapshot's text, so a bracket in such a text would cut the list short.
type EndedPeriod struct {
	Number      int           `json:"number"`
	Generation  bson.ObjectID `json:"gen"`
	Next        bson.ObjectID `json:"next"` // the ID of the generation that followed
	StartedAt   time.Time     `json:"started_at"`
	EndedAt     time.Time     `json:"ended_at"`
	EndedBy     string        `json:"ended_by"`
	Status      string        `json:"status,omitempty"`     // empty unless the run had finished
	Checkpoints int           `json:"checkpoints"`          // the number of checkpoints, to detect that some are missing
	LacksKeys   bool          `json:"lacks_keys,omitempty"` // see State.LacksKeys
	Workflow    int           `json:"workflow,omitempty"`   // an index of State.Workflows
}

// The names by which a search of a snapshot's text finds State.EndedPeriods and State.Orphans.
const (
	EndedPeriodsMember = "ended_periods"
	OrphansMember      = "orphans"
)

// The values of EndedPeriod.EndedBy.
const (
	EndedByContinue = "ContinueAsNew"
	EndedByRerun    = "Rerun"
	EndedByRewind   = "Rewind"
	EndedByRedo     = "Redo"
)

// PeriodNumber returns the number of the run's current period (generation), counted from 1. An ended period may be missing
// from EndedPeriods. The result then skips a number, so that operators can see that a period is missing.
func (s *State) PeriodNumber() int {
	number := int(s.Restarts) + 1
	if len(s.EndedPeriods) == 0 {
		return number
	}
	for _, period := range s.EndedPeriods {
		if period.EndedBy == EndedByRewind { // Restarts does not count these
			number++
		}
	}
	last := s.EndedPeriods[len(s.EndedPeriods)-1]
	if last.Next != s.Generation {
		return max(number, last.Number+2)
	}
	return max(number, last.Number+1)
}

// KeptGenerations returns the IDs of the generations whose checkpoints the run keeps: those in EndedPeriods, oldest first, and then the
// current generation.
func (s *State) KeptGenerations() (kept []bson.ObjectID) {
	for _, period := range s.EndedPeriods {
		kept = append(kept, period.Generation)
	}
	return append(kept, s.Generation)
}
