package main

import (
	"context"
	"fmt"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/outbox"
)

// FinalState is the content of the database after a run.
type FinalState struct {
	Orders map[string]Order
	Totals map[string]Total
	Boxes  map[string]Mailbox
	Events []string // event IDs
	Stats  outbox.Stats
}

// readFinalState reads the whole database. The workers must have stopped.
func readFinalState(ctx context.Context, db *mongo.Database, store *outbox.Store) (*FinalState, error) {
	state := &FinalState{Orders: map[string]Order{}, Totals: map[string]Total{}, Boxes: map[string]Mailbox{}}
	var orders []Order
	var totals []Total
	var boxes []Mailbox
	var events []struct {
		ID string `bson:"_id"`
	}
	for name, to := range map[string]any{"orders": &orders, "revenue": &totals, "mailboxes": &boxes, "outbox_events": &events} {
		cur, err := db.Collection(name).Find(ctx, bson.D{})
		if err != nil {
			return nil, err
		}
		if err := cur.All(ctx, to); err != nil {
			return nil, err
		}
	}
	for _, o := range orders {
		state.Orders[o.ID] = o
	}
	for _, t := range totals {
		state.Totals[t.Customer] = t
	}
	for _, b := range boxes {
		state.Boxes[b.Customer] = b
	}
	for _, e := range events {
		state.Events = append(state.Events, e.ID)
	}
	var err error
	state.Stats, err = store.Stats(ctx)
	return state, err
}

// runChecks compares the final state of the database with the orders that were placed.
func runChecks(state *FinalState, cfg config, deadLetter outbox.Delivery) []harness.Check {
	return []harness.Check{
		checkOrders(state, cfg), checkMails(state), checkRevenue(state), checkDeliveryOrder(state, deadLetter), checkDeadLetter(state, cfg, deadLetter), checkAllCompleted(state),
	}
}

// checkOrders verifies that each accepted order exists with its event, and that declined orders left neither.
func checkOrders(state *FinalState, cfg config) harness.Check {
	var result harness.Check
	expected := map[string]bool{}
	declines := 0
	for n := range cfg.Orders {
		plan, declined := planOrder(cfg, n)
		o, exists := state.Orders[plan.ID]
		plan.Nth = o.Nth
		switch {
		case declined && exists:
			result.Failf("%s was declined, but exists", plan.ID)
		case declined:
			declines++
		case !exists:
			result.Failf("%s is missing", plan.ID)
		case o != plan:
			result.Failf("%s differs from its plan: got %+v, want %+v", plan.ID, o, plan)
		default:
			expected[eventID(n)] = true
		}
	}
	for _, id := range state.Events {
		if !expected[id] {
			result.Failf("event %s belongs to no order", id)
		}
		delete(expected, id)
	}
	for id := range expected {
		result.Failf("event %s is missing", id)
	}
	result.Summary = fmt.Sprintf("%d orders placed, each with its event; %d declined and rolled back, leaving no order and no event", len(state.Orders), declines)
	return result
}

// checkMails verifies that each order has exactly one email, which carries the order's event ID.
func checkMails(state *FinalState) harness.Check {
	var result harness.Check
	mails := map[string]int{}
	sent := 0
	repeats := int64(0)
	for customer, box := range state.Boxes {
		repeats += box.Repeats
		for _, m := range box.Mails {
			sent++
			mails[m.Order]++
			if o := state.Orders[m.Order]; o.Customer != customer || m.ID != "placed-"+m.Order || o.Nth != m.Nth {
				result.Failf("email %s of %s went to %s", m.ID, m.Order, customer)
			}
		}
	}
	for id := range state.Orders {
		if mails[id] != 1 {
			result.Failf("%s has %d emails", id, mails[id])
		}
	}
	result.Summary = fmt.Sprintf("each order has exactly one email: %d sent, %d duplicates ignored", sent, repeats)
	return result
}

// checkRevenue verifies that the revenue projection matches the orders.
func checkRevenue(state *FinalState) harness.Check {
	var result harness.Check
	expected := map[string]Total{}
	sum := int64(0)
	for _, o := range state.Orders {
		t := expected[o.Customer]
		t.Orders++
		t.Cents += o.Cents
		expected[o.Customer] = t
		sum += o.Cents
	}
	for customer, t := range expected {
		if got := state.Totals[customer]; got.Orders != t.Orders || got.Cents != t.Cents {
			result.Failf("%s has %d orders of %d cents in the projection, want %d of %d", customer, got.Orders, got.Cents, t.Orders, t.Cents)
		}
	}
	for customer := range state.Totals {
		if _, exists := expected[customer]; !exists {
			result.Failf("%s has no orders, but is in the projection", customer)
		}
	}
	result.Summary = fmt.Sprintf("the revenue projection matches the orders: %d.%02d from %d customers", sum/100, sum%100, len(state.Totals))
	return result
}

// checkDeliveryOrder verifies that both handlers saw each customer's orders in commit order. The
// dead-lettered email is exempt, because later ones overtook it.
func checkDeliveryOrder(state *FinalState, deadLetter outbox.Delivery) harness.Check {
	var result harness.Check
	for customer, t := range state.Totals {
		if len(t.OutOfOrder) > 0 || t.Last != t.Orders {
			result.Failf("revenue saw the orders of %s out of order: %v; the last was %d of %d", customer, t.OutOfOrder, t.Last, t.Orders)
		}
	}
	for customer, box := range state.Boxes {
		mails := slices.DeleteFunc(slices.Clone(box.Mails), func(m Mail) bool { return m.ID == deadLetter.Message.ID })
		if !slices.IsSortedFunc(mails, func(a, b Mail) int { return int(a.Nth - b.Nth) }) {
			result.Failf("the emails of %s arrived out of order: %v", customer, box.Mails)
		}
	}
	result.Summary = fmt.Sprintf("both handlers received events in commit order for each of %d customers", len(state.Totals))
	return result
}

// checkDeadLetter verifies that the failing email was dead-lettered after all its attempts, and delivered
// after the requeue.
func checkDeadLetter(state *FinalState, cfg config, deadLetter outbox.Delivery) harness.Check {
	var result harness.Check
	n := failingOrder(cfg)
	if want := mailerHandlerID + ":" + eventID(n); deadLetter.ID != want || deadLetter.Attempt < maxMailAttempts || deadLetter.LastError == "" {
		result.Failf("the dead letter was %q after %d attempts with error %q, want %s", deadLetter.ID, deadLetter.Attempt, deadLetter.LastError, want)
	}
	plan, _ := planOrder(cfg, n)
	if !slices.ContainsFunc(state.Boxes[plan.Customer].Mails, func(m Mail) bool { return m.ID == eventID(n) }) {
		result.Failf("the requeued email was not delivered")
	}
	result.Summary = fmt.Sprintf("the dead letter %s was requeued and delivered", deadLetter.ID)
	return result
}

// checkAllCompleted verifies that no delivery is pending, waiting, processing or dead.
func checkAllCompleted(state *FinalState) harness.Check {
	var result harness.Check
	want := outbox.Stats{Completed: int64(2 * len(state.Orders))}
	if state.Stats != want {
		result.Failf("outbox stats are %+v, want %+v", state.Stats, want)
	}
	result.Summary = fmt.Sprintf("nothing pending: all %d deliveries completed, two per event", state.Stats.Completed)
	return result
}
