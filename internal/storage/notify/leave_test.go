package notify_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The listener stops while all of the client's connections are busy for two seconds.
func TestLeaveClosesCursorWhilePoolIsBusy(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	proxy := mongotest.NewProxy(t, s.server.Addr(t))
	client := s.server.Client(t, mongotest.Through(proxy), options.Client().SetMaxPoolSize(2))
	l := &listener{notify.New(client.Database(s.db.Name()), "", discardLogger), make(chan float64, 10)}
	leave := l.Listen(context.WithoutCancel(t.Context()), time.Minute, func(due float64, _ notify.Commit) { l.received <- due })
	l.awaitListening(t, true)
	s.sender.Notify(1)
	l.awaitDue(t, 1)

	proxy.OnRequest(mongotest.Always(mongotest.Delay(2*time.Second), "dbStats"))
	answered := make(chan error)
	for range 2 {
		go func() {
			answered <- client.Database("admin").RunCommand(t.Context(), bson.D{{Key: "dbStats", Value: 1}}).Err()
		}()
	}
	require.Eventually(t, func() bool { return proxy.Requests().Delayed > 0 }, time.Minute, time.Millisecond)
	leave()
	for range 2 {
		require.NoError(t, <-answered)
	}
	require.Empty(t, s.openCursors(t))
}

// openCursors returns the server's cursors on the notification collection, including idle cursors.
func (s *fixture) openCursors(t *testing.T) (cursors []bson.M) {
	t.Helper()
	found, err := s.server.Client(t).Database("admin").Aggregate(t.Context(), mongo.Pipeline{
		{{Key: "$currentOp", Value: bson.D{{Key: "allUsers", Value: true}, {Key: "idleCursors", Value: true}}}},
		{{Key: "$match", Value: bson.D{{Key: "ns", Value: s.db.Name() + "." + notify.Collection}, {Key: "cursor", Value: bson.D{{Key: "$exists", Value: true}}}}}},
	})
	require.NoError(t, err)
	require.NoError(t, found.All(t.Context(), &cursors))
	return cursors
}

func TestLastRelayClosesTheCursorThatAnEndedWaitHasShared(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "is a variant")
	s := newFixture(t, mongotest.Standalone(t))
	require.NoError(t, s.sender.CreateCollection(t.Context()))
	notifier, leave := startListening(t, s.server.Client(t).Database(s.db.Name()), "")
	notifier.KeepListening()()

	leave()

	require.False(t, notifier.IsListening())
}
