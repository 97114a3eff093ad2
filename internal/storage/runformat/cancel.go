package runformat

import (
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Cancellation holds the time and the reason of a run's first cancellation.
type Cancellation struct {
	ValidIn bson.ObjectID `json:"valid_in"` // the generation in which this value applies; see FirstOptions
	At      time.Time     `json:"at"`
	Reason  string        `json:"reason,omitempty"`
	// FirstLaterSignal is the number of the first signal that follows the cancellation. It is 0 in older runs.
	FirstLaterSignal int64 `json:"first_later_signal,omitempty"`
}

// CurrentCancellation returns the time and reason of the run's cancellation. It returns the zero value if the run is not cancelled.
// The result is also zero for an older run that has no time or reason for its current generation.
func (s *State) CurrentCancellation() Cancellation {
	if !s.Cancel || s.Cancelled.ValidIn != s.Generation {
		return Cancellation{}
	}
	return s.Cancelled
}

// CancelReceipt names the call that returned ErrCancelled for a run's latest cancellation. It only serves ExplainCancellation and
// other information for operators.
type CancelReceipt struct {
	ValidIn bson.ObjectID `json:"valid_in"` // the generation in which this value applies; see FirstOptions
	Call    string        `json:"call"`
}

// ExplainCancellation returns a text for operators that says why a run is unfinished although one of its calls has returned
// ErrCancelled. It returns "" for any other run. It also returns "" while the run is undoing its actions, because an operator who
// was advised to terminate the run would leave those actions in effect.
func (s *State) ExplainCancellation(status string) string {
	receipt := s.CancelReceipt
	// An older run can have the receipt of a cancellation that ContinueAsNew has ended.
	if !s.Cancel || IsFinished(status) || s.IsUndoing() || receipt.Call == "" || receipt.ValidIn != s.Generation {
		return ""
	}
	return fmt.Sprintf("%q has received the cancellation, which is not delivered twice", receipt.Call)
}

// TimedOutPrefix precedes the error of a run that its timeout has cancelled, after any code.
const TimedOutPrefix = "timed out: "
