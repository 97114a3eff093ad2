package runformat

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// InputCall is the Difference.Call of a member of the run's input.
const InputCall = "input"

// Difference is a stored call that the deployed code misses, or a member of a call's value that the code would lose. It has the fields of
// flow.Difference.
type Difference struct {
	Call   string `json:"call"`
	Member string `json:"member,omitempty"` // empty for a missed call
}

// String describes d for an operator.
func (d Difference) String() string {
	switch {
	case d.Member != "":
		return fmt.Sprintf("lost member %q of %q", d.Member, d.Call)
	case d.Call == VersionCall:
		return "newer version than the code's"
	}
	return fmt.Sprintf("missed call %q", d.Call)
}

func compareDifferences(a, b Difference) int {
	return cmp.Or(cmp.Compare(a.Call, b.Call), cmp.Compare(a.Member, b.Member))
}

// MergeDifferences returns the differences of all lists in their stored form, which is sorted and has no duplicates.
func MergeDifferences(lists ...[]Difference) []Difference {
	return slices.Compact(slices.SortedFunc(slices.Values(slices.Concat(lists...)), compareDifferences))
}

// Differences lists all known differences of the block that an engine has stored last.
type Differences struct {
	// Until is the Blocked.Until of that block. An engine that does not know this member keeps it when it stores another block.
	Until time.Time    `json:"until"`
	All   []Difference `json:"all"`
}

// Accepted records the calls of flow.Engine.AcceptDifferences.
type Accepted struct {
	ValidIn bson.ObjectID `json:"valid_in"` // the generation in which this value applies; see FirstOptions
	At      time.Time     `json:"at"`       // of the latest call
	All     []Difference  `json:"all"`
}

// CurrentDifferences returns the differences that block the run, if accepting them would let it continue.
func (s *GenerationState) CurrentDifferences() []Difference {
	if !s.Blocked.Pending || !s.Differences.Until.Equal(s.Blocked.Until) {
		return nil
	}
	return s.Differences.All
}

// CurrentAccepted returns what an operator has accepted in the run's generation, or the zero value.
func (s *GenerationState) CurrentAccepted() Accepted {
	if s.Accepted.ValidIn != s.Generation {
		return Accepted{}
	}
	return s.Accepted
}

// HasAccepted reports whether an operator has accepted d in the run's generation.
func (s *GenerationState) HasAccepted(d Difference) bool {
	_, isFound := slices.BinarySearchFunc(s.CurrentAccepted().All, d, compareDifferences)
	return isFound
}
