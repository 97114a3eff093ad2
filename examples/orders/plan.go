package main

import (
	"fmt"
	"math/rand/v2"
	"time"
)

// Plan is the simulated input of one order. It is derived from the random seed, so that a run can be
// repeated.
type Plan struct {
	Account string        `json:"account"`
	Amount  int64         `json:"amount"` // cents
	Payer   string        `json:"payer"`
	PayWait time.Duration `json:"pay_wait"`
	Regions []Region      `json:"regions"`
	Transit time.Duration `json:"transit"`
}

// Region is a warehouse region, and the time that it takes to pack its part of an order.
type Region struct {
	Name  string        `json:"name"`
	Takes time.Duration `json:"takes"`
}

const (
	ordersPerAccount = 20
	openingBalance   = 100_000_000 // cents
)

func orderID(n int) string   { return fmt.Sprintf("order:%04d", n) }
func accountID(n int) string { return fmt.Sprintf("account:%02d", n) }

// accountCount returns the number of accounts for a run with the given number of orders.
func accountCount(orders int) int { return max(1, orders/ordersPerAccount) }

// planOrder returns the plan of order n. Of every 100 orders, 5 are paid after a reminder and 3 are never
// paid. One parcel in 20 is slow.
func planOrder(seed uint64, n, orders int, payWait time.Duration) Plan {
	rng := rand.New(rand.NewPCG(seed, uint64(n)))
	millis := func(from, to int) time.Duration { return time.Duration(from+rng.IntN(to-from)) * time.Millisecond }
	takes := func() time.Duration {
		if rng.IntN(20) == 0 {
			return millis(1000, 2500)
		}
		return millis(50, 400)
	}
	payer := payerPrompt
	switch n % 100 { // not random, so that small runs include these cases too
	case 3, 23, 43, 63, 83:
		payer = payerForgetful
	case 7, 47, 87:
		payer = payerGone
	}
	return Plan{
		Account: accountID(rng.IntN(accountCount(orders))),
		Amount:  int64(100 + rng.IntN(50_000)),
		Payer:   payer,
		PayWait: payWait,
		Regions: []Region{{"North", takes()}, {"South", takes()}},
		Transit: millis(100, 500),
	}
}
