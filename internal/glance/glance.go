// Package glance lets packages monitor and mongostoretest and cmd/mongostore ask the stores for what their
// exported methods do not tell, such as counts that end early, and the names that are in use. It is a side door
// of this module, so that they need no exported method that users would then rely on.
package glance

import (
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Executions gives a *mongostore.Store, or that of a *mongostore.Relay, with more methods, which who calls it
// names in an interface. Package mongostore sets it when a program starts.
var Executions func(of any) any

// Deliveries does the same for an *outbox.Store or *outbox.Bus.
var Deliveries func(of any) any

// Owing is an execution, or a delivery, that needs a relay or bus.
type Owing struct {
	ID   string
	Next time.Time // when there is something to do for it, and nobody else holds it
}

// Active counts the deliveries of one handler that are next in their keys.
type Active struct {
	Due, Claimed, Later int
	LongRunning         int       // of Claimed
	OldestDue           time.Time // zero: none is due
}

// Tally is how often a name is in use, as far as it was counted.
type Tally struct {
	Name  string
	Count int
}

// First makes a pipeline read only the first documents that its first stage finds, in the order of
// some fields. An index has to give that order.
func First(most int, order bson.D, stages []bson.D) []bson.D {
	limited := []bson.D{stages[0], {{Key: "$sort", Value: order}}, {{Key: "$limit", Value: most}}}
	return append(limited, stages[1:]...)
}
