// Package sample holds the data that the library's workloads and the raw baselines both write.
package sample

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"time"
)

// Shape describes a new execution.
type Shape struct {
	Small    bool // the snapshot holds little more than the header, instead of about 1 KB
	Event    bool // one pending event
	DueTimer bool // one timer that fires at Past
}

// Fire times that are due, and not due, during every run.
var (
	Past   = time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)
	Future = time.Date(2100, 1, 2, 3, 4, 5, 0, time.UTC)
)

// NewID returns 32 random hex digits.
func NewID() string { return fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64()) }

// Text returns size bytes of English text, including characters that JSON escapes.
func Text(size int) string {
	const sentence = "The parcel left the warehouse in the morning; the customer was told \"tomorrow\" & agreed. "
	return strings.Repeat(sentence, size/len(sentence)+1)[:size]
}

// State is the application's part of a snapshot.
type State struct {
	Customer string `json:"customer,omitempty"`
	Total    int    `json:"total"`
	Lines    []Line `json:"lines,omitempty"`
	Notes    string `json:"notes,omitempty"`
}

// Line is a line of an order.
type Line struct {
	SKU      string `json:"sku"`
	Name     string `json:"name"`
	Quantity int    `json:"quantity"`
	Cents    int    `json:"cents"`
}

// Order is a state that makes a snapshot of about 1 KB.
var Order = func() State {
	state := State{Customer: "customer-4711", Total: 12900, Notes: Text(300)}
	for i := range 6 {
		state.Lines = append(state.Lines, Line{fmt.Sprintf("SKU-%04d", i), "a thing that somebody wanted", i + 1, 1995})
	}
	return state
}()

// Event is the event that commits emit.
var Event = struct {
	ID     string `json:"id"`
	Kind   string `json:"kind"`
	Order  string `json:"order"`
	Amount int    `json:"amount"`
	Text   string `json:"text"`
}{NewID(), "PaymentRequested", "order-1", 12900, Text(40)}

// ChildInput is the input of the child that a full commit spawns.
var ChildInput = struct {
	Order, Carrier, Address string
	Weight                  int
}{"order-1", "post", Text(40), 1200}

// TraceStep is the trace step of a full commit.
var TraceStep = struct {
	Event, From, To, Text string
	Actions               []string
	Timestamp             float64
}{"Paid", "Fulfil.Pay", "Fulfil.Ship", Text(220), []string{"app.reserve", "app.notify"}, 1796053379.0389447}

// Job is the event or workflow input of the overload rows.
type Job struct {
	Number int    `json:"number"`
	Text   string `json:"text"`
}

var jobText = Text(120)

// NewJob returns a job of about 150 bytes of JSON.
func NewJob(number int) Job { return Job{number, jobText} }
