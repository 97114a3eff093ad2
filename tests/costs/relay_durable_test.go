package costs_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// journalFixture is a fixture: a standalone server with the execution "o", which has one event.
type journalFixture struct {
	admin       *mongo.Database
	unjournaled *mongostore.Store // commits without waiting for the journal
	cfg         mongostore.Config
	flushing    atomic.Bool // set once journal flushing has resumed
	resumed     sync.WaitGroup
}

func newJournalFixture(t *testing.T, node *mongotest.Node, database string) *journalFixture {
	j := &journalFixture{admin: node.Client().Database("admin"), cfg: mongostore.Config{Database: database, Clock: &mongostoretest.Clock{}}}
	j.unjournaled = newStore(t, node.Client(), database, mongostore.Config{Clock: j.cfg.Clock, WriteConcern: writeconcern.W1()})
	_, err := newStore(t, node.Client(), database, j.cfg).Commit(t.Context(), newOrder("o"), mongostore.Changes{
		Emits: []mongostore.Emit{{Event: "first"}}, Timers: []mongostore.TimerOp{{Path: "later", FireAt: time.Unix(4e9, 0)}},
	})
	require.NoError(t, err)
	t.Cleanup(j.resumed.Wait)
	return j
}

// emitUnjournaled pauses journal flushing for 500 ms, and commits an event during the pause.
func (j *journalFixture) emitUnjournaled(t *testing.T) {
	pause := func(mode string) {
		command := bson.D{{Key: "configureFailPoint", Value: "pauseJournalFlusherBeforeFlush"}, {Key: "mode", Value: mode}}
		assert.NoError(t, j.admin.RunCommand(context.Background(), command).Err())
	}
	pause("alwaysOn")
	_, err := j.unjournaled.Update(t.Context(), "o", &order{}, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
		ch.Emits = []mongostore.Emit{{Event: "unjournaled"}}
		return nil
	})
	j.resumed.Go(func() {
		time.Sleep(500 * time.Millisecond) // leaves time for a premature delivery; a slow machine cannot cause a false failure
		j.flushing.Store(true)
		pause("off")
	})
	assert.NoError(t, err)
}

// A standalone server shows a commit before journaling it, and loses the commit if killed in between.
func TestOnlyDurableEventsAreDelivered(t *testing.T) {
	t.Parallel()
	node := mongotest.Start(t, mongotest.Options{}).Node(0)

	t.Run("ByRelayContinuingUnderLease", func(t *testing.T) {
		j := newJournalFixture(t, node, "continues")
		store, err := mongostore.New(node.Client(), j.cfg)
		require.NoError(t, err)
		durable := make(chan bool, 1)
		relay := newEventRelay(t, store, func(ctx context.Context, e mongostore.OutboxEntry) error {
			switch string(e.Event) {
			case `"first"`:
				defer j.emitUnjournaled(t)
				_, err := store.Update(ctx, "o", &order{}, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
					ch.Acks, ch.Emits = []mongostore.Entry{e}, []mongostore.Emit{{Event: "second"}}
					return nil
				})
				return err
			case `"unjournaled"`:
				durable <- j.flushing.Load()
			}
			return nil
		})
		mongotest.RunInBackground(t, relay.Run)
		require.True(t, <-durable)
	})

	for name, sweep := range map[string]func(context.Context, *mongostore.Store) (any, error){
		"ByPendingOutbox": func(ctx context.Context, s *mongostore.Store) (any, error) { return s.PendingOutbox(ctx, 0) },
		"ByDueTimers": func(ctx context.Context, s *mongostore.Store) (any, error) {
			return s.DueTimers(ctx, time.Unix(4e9, 0), 0)
		},
	} {
		t.Run(name, func(t *testing.T) {
			j := newJournalFixture(t, node, name)
			store := newStore(t, node.Client(), name, j.cfg)
			j.emitUnjournaled(t)
			entries, err := sweep(t.Context(), store)
			require.NoError(t, err)
			require.NotEmpty(t, entries)
			require.True(t, j.flushing.Load())
		})
	}

	t.Run("ByClaimReadBack", func(t *testing.T) {
		j := newJournalFixture(t, node, "claims")
		proxy := mongotest.NewProxy(t, node.Addr())
		var once sync.Once
		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" {
				once.Do(func() { j.emitUnjournaled(t) })
			}
			return mongotest.Pass
		})
		store, err := mongostore.New(node.Client(mongotest.Through(proxy)), j.cfg)
		require.NoError(t, err)
		leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{LeaseFor: time.Hour})
		require.NoError(t, err)
		require.Len(t, leases, 1)
		require.Len(t, leases[0].Outbox, 2)
		require.True(t, j.flushing.Load())
	})
}
