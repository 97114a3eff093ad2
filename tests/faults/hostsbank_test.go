package faults_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/netns"
)

const bankAddr = netns.TestIP + ":8000"

// The services of the bank. Each handler of the outbox also has one, under the handler's name.
const (
	chargeService, refundService = "charge", "refund"
	shipService, recallService   = "ship", "recall"
	packService, tickService     = "pack", "tick"
)

// effect is a service's work for one subject, such as the charge of an order.
type effect struct{ service, subject string }

// bankCall is a request to the bank.
type bankCall struct {
	effect
	key       string
	isHandler bool   // the caller is not a step
	caller    string // its IP address
	at        time.Time
	isRepeat  bool // an earlier call has asked for the same effect
}

// bank stands for all services outside the database. It runs in the test's process, where no fault can reach its ledger.
type bank struct {
	mu      sync.Mutex
	calls   []bankCall
	asked   map[effect]bool
	keys    map[string]bool // the idempotency keys that have been applied
	ledger  map[effect]int  // how often each effect has been applied
	pending *heldCall       // waits for its call
	held    *heldCall
}

// heldCall is a call whose reply waits for the test.
type heldCall struct {
	bankCall
	isLate                      bool // the bank applies the call only after its release
	arrived, repeated, released *latch
}

func startBank(t *testing.T) *bank {
	t.Helper()
	b := &bank{asked: map[effect]bool{}, keys: map[string]bool{}, ledger: map[effect]int{}}
	listener, err := net.Listen("tcp", bankAddr)
	require.NoError(t, err)
	server := &http.Server{Handler: b}
	go func() { _ = server.Serve(listener) }() // until Close
	t.Cleanup(func() { _ = server.Close() })
	return b
}

// ServeHTTP ignores the request's context, because a service does not stop when its caller has gone.
func (b *bank) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.FormValue("refuse") == "true" {
		w.WriteHeader(http.StatusUnprocessableEntity)
		return
	}
	call := bankCall{effect: effect{r.FormValue("service"), r.FormValue("subject")}, key: r.FormValue("key")}
	call.caller, _, _ = net.SplitHostPort(r.RemoteAddr)
	call.isHandler = r.FormValue("handler") == "true"
	if held := b.receive(call); held != nil {
		if !held.isLate {
			b.apply(call)
		}
		held.arrived.open()
		<-held.released.opened
	}
	b.apply(call)
}

// receive records a call, and returns its hold, if any.
func (b *bank) receive(call bankCall) *heldCall {
	b.mu.Lock()
	defer b.mu.Unlock()
	call.at, call.isRepeat = time.Now(), b.asked[call.effect]
	b.calls, b.asked[call.effect] = append(b.calls, call), true
	if b.held != nil && b.held.effect == call.effect {
		b.held.repeated.open()
	}
	if b.pending == nil || b.pending.service != call.service || call.isRepeat {
		return nil
	}
	b.held, b.pending = b.pending, nil
	b.held.bankCall = call
	return b.held
}

func (b *bank) apply(call bankCall) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.keys[call.key] {
		b.keys[call.key] = true
		b.ledger[call.effect]++
	}
}

// holdNext holds the next call of a service that is not a repeat.
func (b *bank) holdNext(service string, isLate bool) *heldCall {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.pending = &heldCall{isLate: isLate, arrived: newLatch(), repeated: newLatch(), released: newLatch()}
	b.pending.service = service
	return b.pending
}

func (b *bank) timesApplied(service, subject string) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.ledger[effect{service, subject}]
}

func (b *bank) callsSince(t time.Time) []bankCall {
	b.mu.Lock()
	defer b.mu.Unlock()
	first := len(b.calls)
	for first > 0 && !b.calls[first-1].at.Before(t) {
		first--
	}
	return b.calls[first:]
}

// callBank is the workers' side. Only the end of ctx interrupts it.
func callBank(ctx context.Context, query url.Values) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+bankAddr+"/?"+query.Encode(), nil)
	if err != nil {
		return err
	}
	reply, err := bankTransport.RoundTrip(request)
	if err != nil {
		return err
	}
	_ = reply.Body.Close() // it is empty
	switch reply.StatusCode {
	case http.StatusOK:
		return nil
	case http.StatusUnprocessableEntity:
		return mongostore.Permanent(errors.New("the bank has refused"))
	}
	return fmt.Errorf("the bank has answered %s", reply.Status)
}

// bankTransport ignores any proxy in the environment.
var bankTransport = &http.Transport{MaxIdleConnsPerHost: 64}
