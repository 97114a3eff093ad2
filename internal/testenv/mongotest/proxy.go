package mongotest

import (
	"slices"
	"sync/atomic"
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

// Reject is [proxy.Reject].
func Reject(code int) Action { return proxy.Reject(code) }

// Shed rejects a request as the rate limiter of MongoDB 8.3 does.
var Shed = proxy.Reject(462, "SystemOverloadedError", "RetryableError", "NoWritesPerformed")

// TriesOfShedCommand is how often the driver sends a command before it returns the error of [Shed].
const TriesOfShedCommand = 3

// ShedNext sheds the named commands until n calls of the driver have failed.
func ShedNext(n int64, commands ...string) Hook {
	var seen atomic.Int64
	return func(m *Message) Action {
		if slices.Contains(commands, m.Command) && seen.Add(1) <= n*TriesOfShedCommand {
			return Shed
		}
		return Pass
	}
}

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
