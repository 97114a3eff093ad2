package store_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// proxiedBundle is a bundle with a second store that connects through a fault-injecting proxy.
type proxiedBundle struct {
	*bundle
	proxy         *mongotest.Proxy
	proxiedClient *mongo.Client
	store         *mongostore.Store // connects through the proxy
	direct        *mongostore.Store // bypasses the proxy
}

// withProxy adds a proxied store with driver retries disabled. On a replica set, retries would hide how the
// store handles a lost reply.
func (b *bundle) withProxy(t *testing.T, changes ...func(*mongostore.Config)) *proxiedBundle {
	t.Helper()
	return b.withProxyOptions(t, options.Client().SetRetryWrites(false).SetRetryReads(false), changes...)
}

// withProxyOptions adds a proxied store whose client uses opts.
func (b *bundle) withProxyOptions(t *testing.T, opts *options.ClientOptions, changes ...func(*mongostore.Config)) *proxiedBundle {
	t.Helper()
	proxy := mongotest.NewProxy(t, b.server.Addr(t))
	client := b.server.Client(t, b.through(t, proxy), opts)
	store := b.newStoreOn(t, client, func(c *mongostore.Config) {
		for _, change := range changes {
			change(c)
		}
	})
	return &proxiedBundle{bundle: b, proxy: proxy, proxiedClient: client, store: store, direct: b.store}
}

// shortOutcomeTimeout makes a commit stop resolving its outcome soon after its context ends.
func shortOutcomeTimeout(c *mongostore.Config) { c.OutcomeTimeout = 300 * time.Millisecond }

// shortTimeouts is for tests in which OpTimeout must end a call whose context has no deadline.
func shortTimeouts(c *mongostore.Config) {
	c.OutcomeTimeout, c.OpTimeout = 300*time.Millisecond, 5*time.Second
}

// outageDuration is longer than shortOutcomeTimeout and shorter than longDeadline.
const outageDuration = 500 * time.Millisecond

func longDeadline(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	t.Cleanup(cancel)
	return ctx
}

// commitAsOtherWriter makes n commits that bypass the proxy. It is safe to call from a proxy hook.
func (b *proxiedBundle) commitAsOtherWriter(t *testing.T, id string, n int) {
	for range n {
		_, err := b.direct.Update(context.Background(), id, &order{}, mongostore.UpdateOptions{}, func(*mongostore.Changes) error { return nil })
		assertNoError(t, err)
	}
}

// commitAsHarel increments the version without updating the fields that harel does not know.
func (b *proxiedBundle) commitAsHarel(t *testing.T, id string) {
	b.skipInvariants = true
	_, err := b.executions.UpdateOne(context.Background(), d("_id", id), d("$inc", d("version", 1)))
	assertNoError(t, err)
}

// awaitVersion waits until an in-flight write brings the execution to the given version.
func (b *proxiedBundle) awaitVersion(t *testing.T, id string, version int64) {
	require.Eventually(t, func() bool {
		var o order
		err := b.direct.Load(context.Background(), id, &o)
		return err == nil && o.Version == version
	}, mongotest.Timeout, 2*time.Millisecond)
}

// commitWithUnknownOutcome makes a commit that fails with ErrUnknownOutcome. The proxy applies onRequest to
// the write and onReply to its reply, then cuts all later reads and writes until the commit returns. The
// commit's deadline expires at the first of those.
func (b *proxiedBundle) commitWithUnknownOutcome(t *testing.T, exe mongostore.Execution, ch mongostore.Changes, onRequest, onReply mongotest.Action) {
	t.Helper()
	before := exe.ExecutionHeader().Version
	var mu sync.Mutex
	var written bool
	ctx, expire := mongotest.ManualDeadline(t)
	hook := func(action mongotest.Action) mongotest.Hook {
		return func(m *mongotest.Message) mongotest.Action {
			mu.Lock()
			defer mu.Unlock()
			switch {
			case m.Command != "insert" && m.Command != "update" && m.Command != "find":
				return mongotest.Pass
			case !written && m.Command != "find":
				written = m.Reply != nil || action != mongotest.Pass
				return action
			case m.Reply == nil && written:
				expire()
				return mongotest.Cut
			}
			return mongotest.Pass
		}
	}
	b.proxy.OnRequest(hook(onRequest))
	b.proxy.OnReply(hook(onReply))
	_, err := b.store.Commit(ctx, exe, ch)
	require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
	require.NotErrorIs(t, err, mongostore.ErrConflict)
	require.Equal(t, before, exe.ExecutionHeader().Version, "the in-memory version is unchanged")
	b.proxy.OnRequest(nil)
	b.proxy.OnReply(nil)
}

// disconnectAfter cuts the first reply to command, then refuses connections for the given duration, or
// forever if it is zero.
func (b *proxiedBundle) disconnectAfter(command string, outage time.Duration) {
	var once sync.Once
	b.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		action := mongotest.Pass
		if m.Command == command {
			once.Do(func() {
				action = mongotest.Cut
				b.proxy.Refuse(true)
				b.proxy.CutAll()
				if outage > 0 {
					time.AfterFunc(outage, func() { b.proxy.Refuse(false) })
				}
			})
		}
		return action
	})
}

// rollBack replaces an execution at version 2 with an earlier document, as when a standalone is killed before
// it flushes its journal. It reports whether the execution was at version 2.
func (b *proxiedBundle) rollBack(t *testing.T, before bson.Raw) bool {
	id := before.Lookup("_id").StringValue()
	res, err := b.executions.ReplaceOne(context.Background(), d("_id", id, "version", 2), before)
	return assertNoError(t, err) && res.ModifiedCount == 1
}

// cancelOnInsertReply returns a context that is cancelled once the server has executed an insert. The proxy
// applies the reply action to all insert, update and find replies.
func (b *proxiedBundle) cancelOnInsertReply(t *testing.T, reply mongotest.Action) context.Context {
	ctx, cancel := context.WithCancel(t.Context())
	late := mongotest.Always(reply, "insert", "update", "find")
	b.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "insert" {
			cancel()
		}
		return late(m)
	})
	t.Cleanup(cancel)
	return ctx
}
