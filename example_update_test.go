package mongostore_test

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
)

// Update loads, applies a function and commits, and retries on a conflict. With an EventID, it skips an event
// that was already processed.
func ExampleStore_Update() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{})
	defer done()

	add := func(eventID string, cents int) (skipped bool) {
		var order Order // each goroutine needs its own value
		opts := mongostore.UpdateOptions{EventID: eventID, Create: true}
		res, err := store.Update(ctx, "order-1", &order, opts, func(ch *mongostore.Changes) error {
			order.Status = "OPEN" // this function may run again, so derive everything from order
			order.Total += cents
			return nil
		})
		check(err)
		return res.Deduplicated
	}

	var wg sync.WaitGroup
	for i := range 10 {
		wg.Go(func() { add(fmt.Sprint("evt-", i), 100) })
	}
	wg.Wait()
	fmt.Println("delivered again, skipped:", add("evt-3", 100))

	var order Order
	check(store.Load(ctx, "order-1", &order))
	fmt.Println("total", order.Total, "version", order.Version)
	// Output:
	// delivered again, skipped: true
	// total 1000 version 10
}

// Shipment is an execution with a dependency that cannot be stored.
type Shipment struct {
	mongostore.Header
	Items    []string `json:"items"`
	Position string   `json:"position"`

	locate func(item string) string
}

func (s *Shipment) pack(item string) {
	s.Items = append(s.Items, item)
	s.Position = s.locate(item)
}

// Update zeroes the fields that are not stored, so set dependencies at the start of the function.
func ExampleStore_Update_services() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{})
	defer done()

	locate := func(item string) string { return "shelf of " + item }
	var shipment Shipment
	for _, item := range []string{"tea", "cups"} {
		_, err := store.Update(ctx, "shipment-1", &shipment, mongostore.UpdateOptions{Create: true}, func(*mongostore.Changes) error {
			shipment.locate = locate
			shipment.pack(item)
			return nil
		})
		check(err)
	}
	fmt.Println(shipment.Items, shipment.Position)
	// Output: [tea cups] shelf of cups
}

// Agent is an execution that one worker at a time may work on.
type Agent struct {
	mongostore.Header
	Owner string    `json:"owner"`
	Until time.Time `json:"until"` // after this time another worker may take over
	Calls int       `json:"calls"`
}

// Exclusive work on an execution needs no lock: commit an owner and a deadline before starting. The
// compare-and-swap on the version lets only one worker win.
func Example_exclusiveWork() {
	ctx := context.Background()
	clock := &mongostoretest.Clock{}
	store, done := exampleStore(mongostore.Config{Clock: clock})
	defer done()

	take := func(worker string) (mine bool) {
		var agent Agent
		_, err := store.Update(ctx, "agent-1", &agent, mongostore.UpdateOptions{Create: true}, func(*mongostore.Changes) error {
			if mine = !clock.Now().Before(agent.Until); mine {
				agent.Owner, agent.Until = worker, clock.Now().Add(time.Minute)
			}
			return nil
		})
		check(err)
		return mine
	}

	fmt.Println("anna:", take("anna"))
	fmt.Println("bert:", take("bert"))
	clock.Advance(time.Minute) // anna has crashed, and her deadline passes
	fmt.Println("bert:", take("bert"))
	// Output:
	// anna: true
	// bert: false
	// bert: true
}
