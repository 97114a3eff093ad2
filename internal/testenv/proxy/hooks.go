package proxy

import (
	"slices"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Message is a command or a reply that a [Proxy] passes to its hooks.
type Message struct {
	Command string   // command name; for a reply, the name of the request's command
	N       int      // position among this proxy's commands with that name, from 1
	Conn    int      // number of the client connection, from 1
	Request bson.Raw // command document
	Reply   bson.Raw // reply document; nil in a request hook
}

func (m *Message) isBackground() bool {
	return IsHousekeeping(m.Command) || IsNotifierCommand(m.Request) || IsPauseCheck(m.Request)
}

// Hook chooses the action for a message. It runs on the connection's goroutine, so it is called concurrently
// for different connections.
type Hook func(m *Message) Action

// Action tells a [Proxy] how to handle a message.
type Action struct {
	kind    actionKind
	delay   time.Duration
	release <-chan struct{}
	reply   *bson.D
	request *bson.D
}

type actionKind int

const (
	actionPass actionKind = iota
	actionCut
	actionDrop
	actionDelay
	actionHold
	actionStrand
	actionTwice
	actionReject
	actionReplace
)

// Pass forwards the message. It is the zero Action.
var Pass = Action{}

// Cut closes both sides of the connection without forwarding the message. If a reply is cut, the write was
// applied and the client sees EOF immediately. If a request is cut, the server never receives it.
var Cut = Action{kind: actionCut}

// Drop discards the message and leaves the connection open.
var Drop = Action{kind: actionDrop}

// Delay forwards the message after d.
func Delay(d time.Duration) Action { return Action{kind: actionDelay, delay: d} }

// Hold forwards the message when release is closed. A request is forwarded even if its client has
// disconnected.
func Hold(release <-chan struct{}) Action { return Action{kind: actionHold, release: release} }

// Strand closes the client socket immediately and forwards the request when release is closed, so that a
// write is applied after its client lost the connection. On a reply, Strand acts like Cut.
func Strand(release <-chan struct{}) Action { return Action{kind: actionStrand, release: release} }

// Twice forwards the message twice. For a request, the client receives only the second reply, as if a retry
// had arrived along with the original. For a reply, the driver treats the second copy as the reply to its
// next command on the connection, because it does not check responseTo.
var Twice = Action{kind: actionTwice}

// Reject answers a request with a server error, and does not forward it.
func Reject(code int, labels ...string) Action {
	return Action{kind: actionReject, reply: &bson.D{
		{Key: "ok", Value: 0}, {Key: "code", Value: code}, {Key: "errmsg", Value: "rejected by the proxy"},
		{Key: "errorLabels", Value: append([]string{}, labels...)},
	}}
}

// Replace forwards another command in place of a request. [Counts] includes it in Passed.
func Replace(request bson.D) Action { return Action{kind: actionReplace, request: &request} }

// Always applies action to every message of the named commands, or of all commands if none is named.
func Always(action Action, commands ...string) Hook {
	return EveryNth(1, action, commands...)
}

// EveryNth applies action to every nth message of the named commands, or of all commands if none is named.
// The commands share one counter, which starts with this call.
func EveryNth(n int64, action Action, commands ...string) Hook {
	var seen atomic.Int64
	return func(m *Message) Action {
		if len(commands) > 0 && !slices.Contains(commands, m.Command) {
			return Pass
		}
		if seen.Add(1)%n != 0 {
			return Pass
		}
		return action
	}
}

// Once applies action to the next message of the named commands, or of any command if none is named.
func Once(action Action, commands ...string) Hook {
	var done atomic.Bool
	return func(m *Message) Action {
		if len(commands) > 0 && !slices.Contains(commands, m.Command) {
			return Pass
		}
		if done.Swap(true) {
			return Pass
		}
		return action
	}
}

// Counts holds the number of times that a [Proxy] applied each action to the messages visible to its hooks.
type Counts struct {
	Passed, Cut, Dropped, Delayed, Held, Stranded, Doubled, Rejected int
}

func (c *Counts) add(kind actionKind) {
	switch kind {
	case actionPass, actionReplace:
		c.Passed++
	case actionCut:
		c.Cut++
	case actionDrop:
		c.Dropped++
	case actionDelay:
		c.Delayed++
	case actionHold:
		c.Held++
	case actionStrand:
		c.Stranded++
	case actionTwice:
		c.Doubled++
	case actionReject:
		c.Rejected++
	}
}
