package main

import "github.com/execstore/mongostore"

// Order is the main workflow: pay, pack in two regions in parallel, ship.
//
//	start → Order.Pay ── paid ──→ Order.Pack ── packed, packed ──→ Order.Ship ── arrived ──→ DONE
//	            └ first timeout: remind; second timeout: void, CANCELLED
type Order struct {
	mongostore.Header
	Plan      Plan `json:"plan"`
	Reminders int  `json:"reminders"`
	// Packed lists the regions that have finished packing. It is deliberately not a set: an event applied
	// twice would ship the order half packed, which check.go detects.
	Packed []string `json:"packed"`
}

const (
	nodePay  = "Order.Pay"
	nodePack = "Order.Pack"
	nodeShip = "Order.Ship"

	paymentTimer = "Order.Pay.Wait"
	transitTimer = "Order.Ship.Transit"
)

var orderTransitions = transitions[*Order]{
	"":       {"start": (*Order).onStart},
	nodePay:  {"paid": (*Order).onPaid, timeoutEvent(paymentTimer): (*Order).onPaymentTimeout},
	nodePack: {"packed": (*Order).onPacked},
	nodeShip: {timeoutEvent(transitTimer): (*Order).onArrived},
}

// Handle implements Machine.
func (o *Order) Handle(s *Step) bool { return orderTransitions.apply(o, s) }

func (o *Order) onStart(s *Step) {
	o.Plan = *s.Event.Plan
	s.GoTo(nodePay)
	s.Send(o.Plan.Account, Event{Name: "charge", Order: o.ID, Amount: o.Plan.Amount, Payer: o.Plan.Payer})
	s.SetTimer(paymentTimer, o.Plan.PayWait)
}

// onPaid forks the workflow: it spawns one parcel per region.
func (o *Order) onPaid(s *Step) {
	s.CancelTimer(paymentTimer)
	s.GoTo(nodePack)
	for _, r := range o.Plan.Regions {
		s.Spawn(parcelID(o.ID, r.Name), nodePack+"."+r.Name, Event{Name: "start", Order: o.ID, Region: r.Name, Takes: r.Takes})
	}
}

// onPacked joins the parcels: the order ships when all regions have finished.
func (o *Order) onPacked(s *Step) {
	o.Packed = append(o.Packed, s.Event.Region)
	if len(o.Packed) < len(o.Plan.Regions) {
		return
	}
	s.GoTo(nodeShip)
	s.SetTimer(transitTimer, o.Plan.Transit)
}

// onPaymentTimeout sends a reminder the first time, and cancels the order the second time. A payment may still
// be in flight: the void event refunds it, and a late paid event has no transition.
func (o *Order) onPaymentTimeout(s *Step) {
	if o.Reminders == 0 {
		o.Reminders++
		s.Send(o.Plan.Account, Event{Name: "remind", Order: o.ID})
		s.SetTimer(paymentTimer, o.Plan.PayWait)
		return
	}
	s.Send(o.Plan.Account, Event{Name: "void", Order: o.ID})
	s.Finish(statusCancelled, "unpaid")
}

func (o *Order) onArrived(s *Step) { s.Finish(statusDone, "shipped") }
