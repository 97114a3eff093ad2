package runformat

import (
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Cancellation holds the time and the reason of a run's first cancellation.
type Cancellation struct {
	ValidIn bson.ObjectID `json:"valid_in"` // as in FirstOptions
	At      time.Time     `json:"at"`
	Reason  string        `json:"reason,omitempty"`
	// FirstLaterSignal is the number of the first signal that follows the cancellation. It is 0 if an earlier release cancelled the run.
	FirstLaterSignal int64 `json:"first_later_signal,omitempty"`
}

// CurrentCancellation returns the zero value if the run is not cancelled, or if an earlier release has cancelled or continued it.
func (s *State) CurrentCancellation() Cancellation {
	if !s.Cancel || s.Cancelled.ValidIn != s.Generation {
		return Cancellation{}
	}
	return s.Cancelled
}

// CancelReceipt names the call that has returned a run's latest cancellation. It only informs operators.
type CancelReceipt struct {
	ValidIn bson.ObjectID `json:"valid_in"` // as in FirstOptions
	Call    string        `json:"call"`
	Ended   bool          `json:"ended,omitempty"` // ContinueAsNew has since ended the cancellation
}

// ExplainCancellation says why a run is unfinished although a call has returned ErrCancelled. It returns "" for any other run, and
// for one that is undoing its actions, which an operator should not be advised to terminate.
func (s *State) ExplainCancellation(status string) string {
	receipt := s.CancelReceipt
	switch {
	case IsFinished(status) || s.IsUndoing() || receipt.Call == "" || receipt.ValidIn != s.Generation:
		return ""
	case receipt.Ended:
		return fmt.Sprintf("%q received an earlier cancellation, but the workflow continued as new", receipt.Call)
	}
	return fmt.Sprintf("%q has received the cancellation, which is not delivered twice", receipt.Call)
}
