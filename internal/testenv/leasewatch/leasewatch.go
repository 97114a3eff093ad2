// Package leasewatch counts the commits that take or end a lease, so that a test can prove that it has reached them.
package leasewatch

import (
	"bytes"
	"context"
	"slices"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Counts counts commits that the server has applied.
type Counts struct {
	Taken      int // commits that took a lease
	HandedOver int // leases of those commits under which a handler has committed
	Ended      int // commits that ended a lease
}

// Watch follows the commands of one or more processes. It is safe for concurrent use.
type Watch struct {
	idle     chan struct{}
	inFlight sync.Map // commands by request ID

	mu     sync.Mutex
	counts Counts
	unused map[string]bool // tokens of the leases that commits took, until a handler commits
}

// New returns a Watch that has seen nothing.
func New() *Watch { return &Watch{idle: make(chan struct{}, 1), unused: map[string]bool{}} }

// Counts returns the counts so far.
func (w *Watch) Counts() Counts {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.counts
}

// NextIdlePoll returns a channel that receives once a relay has polled again and found no due work. A commit can then
// take a lease for that relay.
func (w *Watch) NextIdlePoll() <-chan struct{} {
	select {
	case <-w.idle:
	default:
	}
	return w.idle
}

// Monitor returns a command monitor that calls Record.
func (w *Watch) Monitor() *event.CommandMonitor {
	return &event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			w.inFlight.Store(e.RequestID, slices.Clone(e.Command))
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if command, ok := w.inFlight.LoadAndDelete(e.RequestID); ok {
				w.Record(command.(bson.Raw), e.Reply)
			}
		},
		Failed: func(_ context.Context, e *event.CommandFailedEvent) { w.inFlight.Delete(e.RequestID) },
	}
}

// Record notes a command and its reply. It ignores a batch of which only a part was applied.
func (w *Watch) Record(command, reply bson.Raw) {
	if !command.Lookup("filter", "due_at", "$gt").IsZero() { // an idle relay asks when work is due next
		select {
		case w.idle <- struct{}{}:
		default:
		}
	}
	if !IsApplied(command, reply) {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, commit := range commitsOf(command) {
		if token := takenToken(commit); token != "" {
			w.counts.Taken++
			w.unused[token] = true
		}
		if token := rawbson.String(commit.Lookup("q", "lease.token")); w.unused[token] {
			w.counts.HandedOver++
			delete(w.unused, token)
		}
		if endsLease(commit) {
			w.counts.Ended++
		}
	}
}

// IsApplied reports whether the server has applied all statements of a write command.
func IsApplied(command, reply bson.Raw) bool {
	n, _ := reply.Lookup("n").AsInt64OK()
	return n > 0 && int(n) == len(statementsOf(command))
}

// IsCommit reports whether a command has a commit.
func IsCommit(command bson.Raw) bool { return len(commitsOf(command)) > 0 }

// TakesLease reports whether a command has a commit that tries to take a lease.
func TakesLease(command bson.Raw) bool {
	return slices.ContainsFunc(commitsOf(command), func(commit bson.Raw) bool { return takenToken(commit) != "" })
}

// EndsLease reports whether a command has a commit that tries to end a lease.
func EndsLease(command bson.Raw) bool { return slices.ContainsFunc(commitsOf(command), endsLease) }

func takenToken(commit bson.Raw) string {
	return rawbson.String(commit.Lookup("lease", "token")) + rawbson.String(commit.Lookup("u", "$set", "lease", "token"))
}

func endsLease(commit bson.Raw) bool { return !commit.Lookup("u", "$unset", "lease").IsZero() }

func commitsOf(command bson.Raw) []bson.Raw {
	return slices.DeleteFunc(statementsOf(command), func(s bson.Raw) bool { return !bytes.Contains(s, []byte("updated_at")) })
}

func statementsOf(command bson.Raw) (statements []bson.Raw) {
	for _, field := range []string{"documents", "updates"} {
		array, _ := command.Lookup(field).ArrayOK()
		values, _ := array.Values() // empty unless the command has the field
		for _, value := range values {
			statements = append(statements, value.Document())
		}
	}
	return statements
}
