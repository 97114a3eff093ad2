package faults_test

import (
	"context"
	"crypto/rand"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestStreamYieldsOnlyItemsThatSurviveAServerCrash(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	t.Run("standalone", func(t *testing.T) {
		t.Parallel()
		cluster := mongotest.Start(t, mongotest.Options{})
		streamDuringFault(t, cluster, func() {
			cluster.Node(0).Kill()
			cluster.Node(0).Restart()
		})
	})
	t.Run("rollback", func(t *testing.T) {
		t.Parallel()
		cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 3})
		streamDuringFault(t, cluster, func() {
			primary := cluster.Primary()
			var others []*mongotest.Node
			for _, n := range cluster.Nodes() {
				if n != primary {
					others = append(others, n)
				}
			}
			setReplication(t, others, false)
			time.Sleep(time.Second) // accumulate unreplicated writes
			primary.Kill()
			setReplication(t, others, true)
			cluster.Primary()
			primary.Restart()
		})
	})
}

// streamDuringFault checks that a reader that follows a run through a fault gets the same items as one that begins afterwards.
func streamDuringFault(t *testing.T, cluster *mongotest.Cluster, fault func()) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*mongotest.Timeout)
	defer cancel()
	newEngine := func() *flow.Engine {
		client := cluster.Client(options.Client().SetServerSelectionTimeout(2 * time.Second))
		store, err := mongostore.New(client, mongostore.Config{Database: "stream"})
		require.NoError(t, err)
		e, err := flow.New(store, flow.Options{LeaseFor: 4 * time.Second})
		require.NoError(t, err)
		return e
	}
	emitting, stopEmitting := context.WithCancel(ctx)
	defer stopEmitting()
	writer, reader := newEngine(), newEngine()
	require.NoError(t, writer.Setup(ctx))
	_, err := flow.Register(writer, "talk", func(c *flow.Context, _ int) (int, error) {
		return 0, flow.Do(c, "talk", func(ctx context.Context) (err error) {
			for err == nil && wait.For(emitting, time.Millisecond) {
				err = flow.Emit(ctx, rand.Text())
			}
			return flow.Emit(ctx, "end")
		})
	}).Start(ctx, "r", 0)
	require.NoError(t, err)
	mongotest.RunInBackground(t, writer.Run)

	begun, followed := make(chan struct{}), make(chan []string, 1)
	go func() { followed <- readStreamTexts(ctx, t, reader, func() { close(begun) }) }()
	mongotest.Receive(t, begun)
	fault()
	stopEmitting()

	texts := <-followed
	require.Equal(t, "end", texts[len(texts)-1])
	require.Equal(t, readStreamTexts(ctx, t, reader, func() {}), texts)
}

// readStreamTexts returns the values of the run "r", with "" for an item that discards others.
func readStreamTexts(ctx context.Context, t *testing.T, e *flow.Engine, afterFirst func()) (texts []string) {
	var first int64
	for item, err := range e.Stream(ctx, "r", 0) {
		var text string
		if assert.NoError(t, err) && !item.Discard {
			assert.NoError(t, item.Decode(&text)) //nolint:testifylint // not in the test's goroutine
		}
		if texts = append(texts, text); len(texts) == 1 {
			first = item.Position
			afterFirst()
		}
		assert.EqualValues(t, len(texts), item.Position-first+1)
	}
	return texts
}
