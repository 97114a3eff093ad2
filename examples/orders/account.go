package main

import "github.com/execstore/mongostore"

// These are the simulated customers' behaviours.
const (
	payerPrompt    = "prompt"    // pays immediately
	payerForgetful = "forgetful" // pays after the reminder
	payerGone      = "gone"      // never pays
)

// Account is the execution that payments are debited from. All workers charge it concurrently. Its balance is
// stored in the same document as the IDs of the handled events, so each charge is applied once.
type Account struct {
	mongostore.Header
	Balance int64             `json:"balance"` // cents
	Charges map[string]Charge `json:"charges"` // by order ID
}

// Charge is an account's record of one order. Applied and Refunded are deliberately not idempotent: an event
// that is applied twice shows in these counters and in the balance.
type Charge struct {
	Amount   int64  `json:"amount"`
	Payer    string `json:"payer"`
	Applied  int    `json:"applied"`
	Refunded int    `json:"refunded"`
}

const nodeOpen = "Account.Open"

var accountTransitions = transitions[*Account]{
	"": {"open": (*Account).onOpen},
	nodeOpen: {
		"charge": (*Account).onCharge,
		"remind": (*Account).onRemind,
		"void":   (*Account).onVoid,
	},
}

// Handle implements Machine.
func (a *Account) Handle(s *Step) bool { return accountTransitions.apply(a, s) }

func (a *Account) onOpen(s *Step) {
	a.Balance = s.Event.Amount
	a.Charges = map[string]Charge{}
	s.GoTo(nodeOpen)
}

func (a *Account) onCharge(s *Step) {
	c := a.Charges[s.Event.Order]
	c.Amount = s.Event.Amount
	c.Payer = s.Event.Payer
	a.Charges[s.Event.Order] = c
	if c.Payer == payerPrompt {
		a.pay(s)
	} else {
		s.note("customer does not pay")
	}
}

func (a *Account) onRemind(s *Step) {
	if c := a.Charges[s.Event.Order]; c.Payer == payerForgetful && c.Applied == 0 {
		a.pay(s)
	}
}

// pay debits the account, posts to the ledger and notifies the order, all in one commit.
func (a *Account) pay(s *Step) {
	c := a.Charges[s.Event.Order]
	c.Applied++
	a.Balance -= c.Amount
	a.Charges[s.Event.Order] = c
	s.Post(Event{Name: postingPayment, Order: s.Event.Order, Amount: c.Amount})
	s.Send(s.Event.Order, Event{Name: "paid", Order: s.Event.Order})
}

func (a *Account) onVoid(s *Step) {
	c := a.Charges[s.Event.Order]
	if c.Applied == c.Refunded {
		return
	}
	c.Refunded++
	a.Balance += c.Amount
	a.Charges[s.Event.Order] = c
	s.Post(Event{Name: postingRefund, Order: s.Event.Order, Amount: c.Amount})
}
