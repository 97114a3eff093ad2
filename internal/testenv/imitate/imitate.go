// Package imitate makes a real mongod behave like a server that tests cannot start: MongoDB 9, Atlas, or a
// server with high latency. Each function takes the host:port of the mongod and returns a connection string
// that is valid until the test ends.
package imitate

import (
	"slices"
	"sync"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// Messages that Atlas sends with code 8000.
const (
	BadAuth    = "bad auth : Authentication failed."
	OverQuota  = "you are over your space quota, using 512 MB of 512 MB"
	NotAllowed = "user is not allowed to do action [find] on [shop.executions]"
)

// Atlas imitates an Atlas server that fails the named commands with code 8000 and the given message.
func Atlas(tb testing.TB, addr, message string, commands ...string) string {
	tb.Helper()
	return intercept(tb, addr, func(command string, forward func() bson.Raw) any {
		if !slices.Contains(commands, command) {
			return forward()
		}
		return bson.M{"ok": 0, "errmsg": message, "code": 8000, "codeName": "AtlasError"}
	})
}

// MongoDB9 imitates MongoDB 9, which lists the simple collation explicitly for indexes (SERVER-89953) and
// collections.
func MongoDB9(tb testing.TB, addr string) string {
	tb.Helper()
	return intercept(tb, addr, func(command string, forward func() bson.Raw) any {
		raw := forward()
		var reply bson.D
		if command != "listIndexes" && command != "listCollections" || bson.Unmarshal(raw, &reply) != nil {
			return raw
		}
		cursor, _ := (*ensureField(&reply, "cursor")).(bson.D)
		items, _ := (*ensureField(&cursor, "firstBatch")).(bson.A)
		for i := range items {
			item := items[i].(bson.D)
			if command == "listIndexes" {
				items[i] = withCollation(item)
			} else if options, ok := (*ensureField(&item, "options")).(bson.D); ok {
				*ensureField(&item, "options") = withCollation(options)
			}
		}
		if items == nil {
			return raw
		}
		return reply
	})
}

func withCollation(options bson.D) bson.D {
	if collation := ensureField(&options, "collation"); *collation == nil {
		*collation = bson.D{{Key: "locale", Value: "simple"}}
	}
	return options
}

// ensureField returns a pointer to a field's value, and appends the field if it is absent.
func ensureField(doc *bson.D, key string) *any {
	i := slices.IndexFunc(*doc, func(e bson.E) bool { return e.Key == key })
	if i < 0 {
		i = len(*doc)
		*doc = append(*doc, bson.E{Key: key})
	}
	return &(*doc)[i].Value
}

// FrozenClock imitates a server that always reports the given time in its reply to hello.
func FrozenClock(tb testing.TB, addr string, now time.Time) string {
	tb.Helper()
	return intercept(tb, addr, func(command string, forward func() bson.Raw) any {
		raw := forward()
		var reply bson.D
		if command != "hello" || bson.Unmarshal(raw, &reply) != nil {
			return raw
		}
		*ensureField(&reply, "localTime") = now
		return reply
	})
}

// Distant imitates a server with a 300 ms round trip that needs another 2 s for each write. A new connection
// takes six more round trips, for the TCP, TLS and authentication handshakes.
func Distant(tb testing.TB, addr string) string {
	tb.Helper()
	const (
		roundTrip = 300 * time.Millisecond
		write     = 2 * time.Second
	)
	var connections sync.Map
	p := proxy.New(tb, addr)
	p.ShowHousekeeping(true)
	p.OnRequest(func(m *proxy.Message) proxy.Action {
		delay := roundTrip
		if _, open := connections.LoadOrStore(m.Conn, true); !open {
			delay += 6 * roundTrip
		}
		if isWrite(m) {
			delay += write
		}
		return proxy.Delay(delay)
	})
	return p.URI()
}

func isWrite(m *proxy.Message) bool {
	switch m.Command {
	case "insert", "update", "delete", "findAndModify", "create", "createIndexes", "dropIndexes", "commitTransaction":
		return true
	}
	return m.Command == "aggregate" && proxy.IsNotifierCommand(m.Request) // the notifier publishes with an aggregate command
}

// NoPipelineUpdates imitates a server that accepts only a document as an update, as Amazon DocumentDB does.
func NoPipelineUpdates(tb testing.TB, addr string) string {
	tb.Helper()
	const failedToParse = 9
	p := proxy.New(tb, addr)
	p.OnRequest(func(m *proxy.Message) proxy.Action {
		isPipeline := m.Command == "findAndModify" && m.Request.Lookup("update").Type == bson.TypeArray
		updates, _ := m.Request.Lookup("updates").ArrayOK()
		statements, _ := updates.Values()
		for _, statement := range statements {
			isPipeline = isPipeline || statement.Document().Lookup("u").Type == bson.TypeArray
		}
		if isPipeline {
			return proxy.Reject(failedToParse)
		}
		return proxy.Pass
	})
	return p.URI()
}
