package mongostore

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/batch"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The request to kill the blocked insert's session can arrive at any later time, so nothing else may use that session.
func TestInterruptedSessionIsNeverReused(t *testing.T) {
	t.Parallel()
	c := newBatchFixture(t, mongotest.ReplicaSet(t), "insert", batch.Config{SlotTimeout: time.Hour, MinBatchTimeout: 10 * time.Millisecond})
	abort := c.insertInTransaction("locked")
	locked, after := c.startCommit(t.Context(), newNoted("locked", ""), oneEvent, 1), c.startCommit(t.Context(), newNoted("after", ""), oneEvent, 2)
	targets := make(chan bson.Raw, 1000)
	c.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command != "killSessions" || c.proxy.Seen("insert") < 2 {
			return mongotest.Pass
		}
		targets <- m.Request.Lookup("killSessions", "0").Document()
		return mongotest.Cut
	})
	close(c.held)
	target := <-targets
	abort()
	require.NoError(t, (<-locked).err)
	require.NoError(t, (<-after).err)
	require.NoError(t, c.store.Close(t.Context()))

	for range 20 { // more than the driver has pooled
		session, err := c.store.client.StartSession()
		require.NoError(t, err)
		t.Cleanup(func() { session.EndSession(context.Background()) })
		require.NotEqual(t, target, session.ID())
	}
}

// A strict Stable API client cannot send killSessions, like any client of Atlas's free and Flex tiers.
func TestLockedIDDelaysNoOtherFirstCommitWithoutKillSessions(t *testing.T) {
	t.Parallel()
	strict := options.Client().SetServerAPIOptions(options.ServerAPI(options.ServerAPIVersion1).SetStrict(true))
	c := newBatchFixture(t, mongotest.ReplicaSet(t), "insert", noTimeouts, strict)
	abort := sync.OnceFunc(c.insertInTransaction("locked"))
	defer abort()
	locked := c.startCommit(t.Context(), newNoted("locked", ""), Changes{}, 1)
	var others []<-chan commitReturn
	for i := range 40 {
		others = append(others, c.startCommit(t.Context(), newNoted(fmt.Sprint("o-", i), ""), Changes{}, i+2))
	}
	close(c.held)
	limit := time.After(30 * time.Second) // the server ends the transaction after a minute
	for _, other := range others {
		select {
		case got := <-other:
			require.NoError(t, got.err)
		case <-limit:
			require.FailNow(t, "an unrelated commit waits for the transaction")
		}
	}
	require.Empty(t, locked)

	before := c.proxy.Seen("insert")
	var later sync.WaitGroup
	for i := range 20 {
		later.Go(func() {
			_, err := c.store.Commit(t.Context(), newNoted(fmt.Sprint("later-", i), ""), Changes{})
			assert.NoError(t, err)
		})
	}
	later.Wait()
	require.GreaterOrEqual(t, c.proxy.Seen("insert")-before, 20, "later commits are not batched")
	require.Equal(t, 1, c.proxy.Seen("killSessions"))
	abort()
	require.NoError(t, (<-locked).err)
}
