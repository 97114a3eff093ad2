package main

import (
	"fmt"
	"reflect"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/examples/internal/harness"
)

// runChecks compares the final state of the database with the orders that were placed.
func runChecks(state *FinalState, cfg config) []harness.Check {
	return []harness.Check{
		checkOrders(state, cfg),
		checkPayments(state),
		checkLedger(state),
		checkChildren(state),
		checkPending(state),
		checkSteps(state),
	}
}

// checkOrders verifies that every order exists, matches its plan and has finished, and that unpaid orders are
// cancelled. On a slow machine, an order may also be cancelled because its payment arrived late.
func checkOrders(state *FinalState, cfg config) harness.Check {
	var result harness.Check
	shipped := 0
	unpaid := 0
	late := 0
	reminded := 0
	for n := range cfg.Orders {
		id := orderID(n)
		stored, ok := state.Orders[id]
		if !ok {
			result.Failf("%s is missing", id)
			continue
		}
		o := stored.Machine
		if plan := planOrder(cfg.Seed, n, cfg.Orders, cfg.payWait); !reflect.DeepEqual(o.Plan, plan) {
			result.Failf("%s differs from its plan: got %+v, want %+v", id, o.Plan, plan)
		}
		reminded += o.Reminders
		switch {
		case o.Status == statusDone && o.Plan.Payer != payerGone:
			shipped++
		case o.Status == statusCancelled && o.Plan.Payer == payerGone:
			unpaid++
		case o.Status == statusCancelled:
			late++
		default:
			result.Failf("%s, payer %s, is %s at %q", id, o.Plan.Payer, o.Status, o.ActivePath)
		}
	}
	if extra := len(state.Orders) - cfg.Orders; extra > 0 {
		result.Failf("found %d orders that were never placed", extra)
	}
	result.Summary = fmt.Sprintf("%d orders finished: %d shipped, %d cancelled as unpaid, %d cancelled after a late payment; %d reminders sent",
		len(state.Orders), shipped, unpaid, late, reminded)
	return result
}

// checkPayments verifies that each payment was applied to its account exactly once.
func checkPayments(state *FinalState) harness.Check {
	var result harness.Check
	paid := 0
	refunded := 0
	correct := 0
	for id, stored := range state.Orders {
		o := stored.Machine
		account, ok := state.Accounts[o.Plan.Account]
		if !ok {
			result.Failf("%s is missing", o.Plan.Account)
			continue
		}
		c, charged := account.Machine.Charges[id]
		switch {
		case !charged || c.Amount != o.Plan.Amount:
			result.Failf("%s: %s was charged %s, want %s", id, o.Plan.Account, formatCents(c.Amount), formatCents(o.Plan.Amount))
		case o.Status == statusDone && c.Applied == 1 && c.Refunded == 0:
			paid++
		case o.Status != statusDone && c.Applied == c.Refunded && c.Applied <= 1:
			refunded += c.Applied
		default:
			result.Failf("%s is %s, but its payment was applied %d times and refunded %d times", id, o.Status, c.Applied, c.Refunded)
		}
	}
	for id, stored := range state.Accounts {
		a := stored.Machine
		expected := int64(openingBalance)
		for order := range a.Charges {
			if o, ok := state.Orders[order]; ok && o.Machine.Status == statusDone {
				expected -= o.Machine.Plan.Amount
			}
		}
		if a.Balance == expected {
			correct++
		} else {
			result.Failf("%s has balance %s, want %s", id, formatCents(a.Balance), formatCents(expected))
		}
	}
	result.Summary = fmt.Sprintf("each payment applied exactly once: %d charged, %d charged and refunded, %d balances correct", paid, refunded, correct)
	return result
}

// checkLedger verifies that the external ledger has each payment exactly once. Delivery to the ledger is at
// least once; the entry ID deduplicates it.
func checkLedger(state *FinalState) harness.Check {
	type key struct{ kind, account, order string }
	var result harness.Check
	missing := map[key]int{} // postings that the accounts imply, minus those found in the ledger
	for id, stored := range state.Accounts {
		for order, c := range stored.Machine.Charges {
			missing[key{postingPayment, id, order}] += c.Applied
			missing[key{postingRefund, id, order}] += c.Refunded
		}
	}
	duplicates := 0
	for _, p := range state.Ledger {
		k := key{p.Kind, p.Account, p.Order}
		missing[k]--
		if o, ok := state.Orders[p.Order]; !ok || o.Machine.Plan.Amount != p.Amount {
			result.Failf("posting %s: %s of %s for %s does not match the order's amount", p.ID, p.Kind, formatCents(p.Amount), p.Order)
		}
		duplicates += p.Attempts - 1
	}
	for k, n := range missing {
		if n != 0 {
			result.Failf("%s for %s by %s: posting count is off by %+d", k.kind, k.order, k.account, -n)
		}
	}
	result.Summary = fmt.Sprintf("each posting recorded exactly once in the external ledger: %d postings from %d deliveries", len(state.Ledger), len(state.Ledger)+duplicates)
	return result
}

// checkChildren verifies that each paid order has its two children, that each child was started, finished and
// joined once, and that no other child exists.
func checkChildren(state *FinalState) harness.Check {
	var result harness.Check
	expected := map[string]bool{}
	for id, stored := range state.Orders {
		o := stored.Machine
		if o.Status != statusDone {
			continue
		}
		var regions []string
		for _, r := range o.Plan.Regions {
			regions = append(regions, r.Name)
			expected[parcelID(id, r.Name)] = true
		}
		joined := slices.Sorted(slices.Values(o.Packed))
		if !slices.Equal(joined, regions) {
			result.Failf("%s joined %q, want %q", id, joined, regions)
		}
	}
	for id := range expected {
		stored, ok := state.Parcels[id]
		if !ok {
			result.Failf("%s is missing", id)
			continue
		}
		p := stored.Machine
		if parcelID(p.ParentID, p.Region) != id {
			result.Failf("%s has parent %q", id, p.ParentID)
		}
		if p.Status != statusDone || p.Starts != 1 || p.Version != 2 {
			result.Failf("%s is %s, was started %d times and committed %d times", id, p.Status, p.Starts, p.Version)
		}
	}
	for id := range state.Parcels {
		if !expected[id] {
			result.Failf("%s belongs to no paid order", id)
		}
	}
	result.Summary = fmt.Sprintf("each child created, started, finished and joined exactly once: %d children", len(state.Parcels))
	return result
}

func checkPending(state *FinalState) harness.Check {
	var result harness.Check
	documents := 0
	state.forEachExecution(func(h *mongostore.Header, _ []TraceStep, p Pending) {
		documents++
		if p != (Pending{}) {
			result.Failf("%s has pending entries: %+v", h.ID, p)
		}
	})
	if state.Queried != (Pending{}) {
		result.Failf("queries return pending entries: %+v", state.Queried)
	}
	result.Summary = fmt.Sprintf("nothing pending: no event, spawn or timer in %d documents or in the store's queries", documents)
	return result
}

// defaultTraceMax is the store's default for Config.TraceMax.
const defaultTraceMax = 200

// checkSteps verifies that each commit added one trace step with no gap in the numbering, that no execution
// applied an event twice, and that the total number of commits is as expected.
func checkSteps(state *FinalState) harness.Check {
	var result harness.Check
	commits := int64(0)
	ignored := 0
	state.forEachExecution(func(h *mongostore.Header, trace []TraceStep, _ Pending) {
		commits += h.Version
		if int64(len(trace)) != min(h.Version, defaultTraceMax) {
			result.Failf("%s: %d commits, %d steps", h.ID, h.Version, len(trace))
		}
		events := map[string]bool{}
		for i, step := range trace {
			if want := h.Version - int64(len(trace)-i); step.Index != want {
				result.Failf("%s: step %d has number %d", h.ID, want, step.Index)
			}
			if events[step.EventID] {
				result.Failf("%s applied %s twice", h.ID, step.EventID)
			}
			events[step.EventID] = true
			if slices.Contains(step.Did, noTransitionNote) {
				ignored++
			}
		}
	})
	if needed := expectedCommits(state) + int64(ignored); commits != needed {
		result.Failf("found %d commits, want %d", commits, needed)
	}
	result.Summary = fmt.Sprintf("%d commits as expected, each with one trace step, and no event applied twice; %d late events ignored", commits, ignored)
	return result
}

// expectedCommits returns the number of commits that the orders' outcomes imply.
func expectedCommits(state *FinalState) int64 {
	n := len(state.Accounts) // one commit opens each account
	for _, stored := range state.Orders {
		o := stored.Machine
		n += 2 + 2*o.Reminders // start and charge; each reminder commits to the order and to the account
		if o.Status == statusDone {
			n += 2 + 3*len(o.Plan.Regions) // paid and arrived; each child is started, finished and joined
		} else {
			n += 2 // cancel and void
		}
	}
	return int64(n)
}
