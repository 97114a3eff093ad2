package store_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// behind is a bundle with one more store, whose client sits behind a proxy that loses
// what a test wants to be lost.
type behind struct {
	*bundle
	proxy  *mongotest.Proxy
	store  *mongostore.Store // through the proxy
	direct *mongostore.Store // the bundle's own
}

// behind is a store behind a proxy, whose driver repeats nothing: on a replica set that
// would hide what becomes of a lost reply.
func (b *bundle) behind(t *testing.T, changes ...func(*mongostore.Config)) *behind {
	t.Helper()
	return b.through(t, options.Client().SetRetryWrites(false).SetRetryReads(false), changes...)
}

// through is a store behind a proxy, whose client has opts.
func (b *bundle) through(t *testing.T, opts *options.ClientOptions, changes ...func(*mongostore.Config)) *behind {
	t.Helper()
	proxy := mongotest.NewProxy(t, b.server.Addr(t))
	store := b.on(t, b.server.Client(t, mongotest.Through(proxy), opts), func(c *mongostore.Config) {
		c.OutcomeTimeout = 20 * time.Second // a busy machine takes its time to answer
		for _, change := range changes {
			change(c)
		}
	})
	return &behind{bundle: b, proxy: proxy, store: store, direct: b.store}
}

// quick gives up soon.
func quick(c *mongostore.Config) {
	c.OutcomeTimeout, c.OpTimeout = 300*time.Millisecond, 2*time.Second
}

// away is longer than quick gives to one command, and shorter than longDeadline.
const away = 500 * time.Millisecond

func longDeadline(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	t.Cleanup(cancel)
	return ctx
}

// commitOn makes n commits of another writer on top of what stands. It may be called by a
// proxy's hook.
func (b *behind) commitOn(t *testing.T, id string, n int) {
	for range n {
		_, err := b.direct.Update(context.Background(), id, &order{}, mongostore.UpdateOptions{}, func(*mongostore.Changes) error { return nil })
		assertNoError(t, err)
	}
}

// foreignCommit moves the version as harel does, and leaves the store's own fields alone.
func (b *behind) foreignCommit(t *testing.T, id string) {
	b.byHand = true
	_, err := b.executions.UpdateOne(context.Background(), d("_id", id), d("$inc", d("version", 1)))
	assertNoError(t, err)
}

// awaitVersion waits for a write that is still on its way.
func (b *behind) awaitVersion(t *testing.T, id string, version int64) {
	require.Eventually(t, func() bool {
		var o order
		err := b.direct.Load(context.Background(), id, &o)
		return err == nil && o.Version == version
	}, mongotest.Timeout, 2*time.Millisecond)
}

// unknown makes a commit whose outcome stays open: its write and the reply to it are
// treated as onRequest and onReply say, and nothing answers afterwards.
func (b *behind) unknown(t *testing.T, exe mongostore.Execution, ch mongostore.Changes, onRequest, onReply mongotest.Action) {
	t.Helper()
	before := exe.ExecutionHeader().Version
	var mu sync.Mutex
	var written bool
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
				return mongotest.Cut
			}
			return mongotest.Pass
		}
	}
	b.proxy.OnRequest(hook(onRequest))
	b.proxy.OnReply(hook(onReply))
	_, err := b.store.Commit(t.Context(), exe, ch)
	require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
	require.NotErrorIs(t, err, mongostore.ErrConflict)
	require.Equal(t, before, exe.ExecutionHeader().Version, "the version in memory is unmoved")
	b.proxy.OnRequest(nil)
	b.proxy.OnReply(nil)
}

// leaves makes the server go away with the first reply to a command, and come back
// after a while; zero: it stays away.
func (b *behind) leaves(command string, away time.Duration) {
	var once sync.Once
	b.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		action := mongotest.Pass
		if m.Command == command {
			once.Do(func() {
				action = mongotest.Cut
				b.proxy.Refuse(true)
				b.proxy.CutAll()
				if away > 0 {
					time.AfterFunc(away, func() { b.proxy.Refuse(false) })
				}
			})
		}
		return action
	})
}

// lose puts an execution that is at version 2 back to an earlier document, as a standalone
// does that is killed before its journal is written. It tells whether it was at version 2.
func (b *behind) lose(t *testing.T, before bson.Raw) bool {
	id := before.Lookup("_id").StringValue()
	res, err := b.executions.ReplaceOne(context.Background(), d("_id", id, "version", 2), before)
	return assertNoError(t, err) && res.ModifiedCount == 1
}

// endsWithTheWrite gives a ctx that ends when the server has written, and applies an action to all replies.
func (b *behind) endsWithTheWrite(t *testing.T, reply mongotest.Action) context.Context {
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
