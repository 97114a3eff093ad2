package runformat

import (
	"slices"
	"time"
)

// Request records a signal from flow.Engine.Ask. Once the request is answered, it also holds the reply, or the reason why there is none.
// Name and Key together identify it.
type Request struct {
	Key        string         `json:"key"`
	Name       string         `json:"name"`
	Signal     int64          `json:"signal"` // the Signal.Number
	Reply      Payload        `json:"reply,omitzero"`
	Failure    RequestFailure `json:"failure,omitempty"`
	Error      string         `json:"error,omitempty"` // the details of Failure
	AnsweredAt time.Time      `json:"answered_at,omitzero"`
}

// RequestFailure says why a request has no reply.
type RequestFailure string

// The failures of requests.
const (
	RequestRejected RequestFailure = "rejected"  // the payload did not decode, and the signal was dropped
	RequestUnread   RequestFailure = "unread"    // the run finished without reading the signal, and was then replaced
	ReplyInvalid    RequestFailure = "bad_reply" // the workflow's reply could not be encoded
)

// IsAnswered reports whether the request has a reply or a failure.
func (q Request) IsAnswered() bool { return !q.AnsweredAt.IsZero() }

// UnansweredRequests returns the requests without an answer, oldest first, in a new slice.
func (s *State) UnansweredRequests() []Request {
	return slices.DeleteFunc(slices.Clone(s.Requests), Request.IsAnswered)
}

// IsUnread reports whether the request has no answer, and no wait had taken its signal at the run's last commit.
func (s *State) IsUnread(q Request) bool {
	return !q.IsAnswered() && slices.ContainsFunc(s.Signals, func(s Signal) bool { return s.Number == q.Signal })
}

// IsRequest reports whether the unread signal belongs to a request that has no answer yet.
func (s *State) IsRequest(signal Signal) bool {
	return slices.ContainsFunc(s.Requests, func(q Request) bool { return q.Signal == signal.Number && !q.IsAnswered() })
}
