package outbox_test

import (
	"bytes"
	"sync"
	"testing"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func readsPrevious(m *mongotest.Message) bool {
	return !m.Request.Lookup("filter", "sequence", "$lt").IsZero()
}

func readsWaiting(m *mongotest.Message) bool {
	return !m.Request.Lookup("filter", "waiting_lane", "$in").IsZero()
}

func readsActive(m *mongotest.Message) bool {
	return !m.Request.Lookup("filter", "active_lane").IsZero()
}

func isUpdate(m *mongotest.Message) bool { return m.Command == "update" }

func makesWaiting(m *mongotest.Message) bool {
	return isUpdate(m) && bytes.Contains(m.Request, []byte("$active_lane"))
}

// steppedCall is a call by another process, which uses the queries for a router. The test decides how far it runs.
type steppedCall struct {
	t       *testing.T
	start   func()
	paused  chan chan struct{} // receives the channel that releases the held command
	release chan struct{}
	ended   chan struct{}
	claimed []*outbox.Delivery

	mu        sync.Mutex
	stopsAt   func(*mongotest.Message) bool
	otherwise mongotest.Hook
}

func (b *bundle) newSteppedClaim(t *testing.T) (c *steppedCall) {
	return b.newSteppedCall(t, func(s *outbox.Store) (err error) {
		c.claimed, err = s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}, Limit: 10})
		return err
	})
}

func (b *bundle) newSteppedCall(t *testing.T, call func(*outbox.Store) error) *steppedCall {
	s, proxy := b.proxiedStoreNoRetries(t)
	s.SetOpTimeout(mongotest.Timeout)
	s.ExpectNoLocks()
	s.AssumeMongos()
	s.SkipRepairs()
	c := &steppedCall{t: t, paused: make(chan chan struct{}, 1), ended: make(chan struct{}), otherwise: mongotest.Always(mongotest.Pass)}
	c.start = sync.OnceFunc(func() {
		go func() {
			defer close(c.ended)
			if err := call(s); err != nil && t.Context().Err() == nil {
				t.Errorf("unexpected error: %v", err)
			}
		}()
	})
	proxy.OnRequest(c.intercept)
	t.Cleanup(c.finish)
	return c
}

func (c *steppedCall) intercept(m *mongotest.Message) mongotest.Action {
	c.mu.Lock()
	stops := c.stopsAt != nil && c.stopsAt(m)
	if stops {
		c.stopsAt = nil
	}
	c.mu.Unlock()
	if stops {
		release := make(chan struct{})
		c.paused <- release
		<-release
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.otherwise(m)
}

// setHook applies hook to the held command and to all later ones.
func (c *steppedCall) setHook(hook mongotest.Hook) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.otherwise = hook
}

// runUntil continues the call until it is about to send a command that matches, and reports whether it has ended instead.
func (c *steppedCall) runUntil(matches func(*mongotest.Message) bool) (hasEnded bool) {
	c.mu.Lock()
	c.stopsAt = matches
	c.mu.Unlock()
	c.start()
	if c.release != nil {
		close(c.release)
		c.release = nil
	}
	select {
	case c.release = <-c.paused:
		return false
	case <-c.ended:
		return true
	}
}

func (c *steppedCall) finish() { c.runUntil(nil) }
