package mongotest

import (
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// This file re-exports package proxy, so that tests need only one import.

// Proxy is [proxy.Proxy].
type Proxy = proxy.Proxy

// Message is [proxy.Message].
type Message = proxy.Message

// Hook is [proxy.Hook].
type Hook = proxy.Hook

// Action is [proxy.Action].
type Action = proxy.Action

// Counts is [proxy.Counts].
type Counts = proxy.Counts

// Actions that a [Proxy] can apply to a message.
var (
	Pass  = proxy.Pass
	Cut   = proxy.Cut
	Drop  = proxy.Drop
	Twice = proxy.Twice
)

// NewProxy is [proxy.New].
func NewProxy(tb testing.TB, addr string) *Proxy {
	tb.Helper()
	return proxy.New(tb, addr)
}

// Through is [proxy.Through].
func Through(proxies ...*Proxy) *options.ClientOptions { return proxy.Through(proxies...) }

// Delay is [proxy.Delay].
func Delay(d time.Duration) Action { return proxy.Delay(d) }

// Hold is [proxy.Hold].
func Hold(release <-chan struct{}) Action { return proxy.Hold(release) }

// Strand is [proxy.Strand].
func Strand(release <-chan struct{}) Action { return proxy.Strand(release) }

// Always is [proxy.Always].
func Always(action Action, commands ...string) Hook { return proxy.Always(action, commands...) }

// EveryNth is [proxy.EveryNth].
func EveryNth(n int64, action Action, commands ...string) Hook {
	return proxy.EveryNth(n, action, commands...)
}

// Once is [proxy.Once].
func Once(action Action, commands ...string) Hook { return proxy.Once(action, commands...) }

// RepeatFirstDocument is a reply hook that overwrites the second result of a query with the first, if their sizes are equal.
// It imitates an index scan that meets a document again, after a concurrent write has moved the document's key.
func RepeatFirstDocument(m *Message) Action {
	first, _ := m.Reply.Lookup("cursor", "firstBatch", "0").DocumentOK()
	second, _ := m.Reply.Lookup("cursor", "firstBatch", "1").DocumentOK()
	if len(first) == len(second) {
		copy(second, first)
	}
	return Pass
}
