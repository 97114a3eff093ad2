package bell_test

import (
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/bell"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestTwoStoresDoNotTakeTheLastConnection lets the second look for room while the first is between two waits.
func TestTwoStoresDoNotTakeTheLastConnection(t *testing.T) {
	t.Parallel()
	s := newScene(t, mongotest.Standalone(t))
	sent := mongotest.Commands{Bells: true}
	db := s.server.Client(t, options.Client().SetMaxPoolSize(2).SetMonitor(sent.Monitor())).Database(s.db.Name())
	var between atomic.Bool
	goOn := make(chan struct{})
	release := sync.OnceFunc(func() { close(goOn) })
	var said log
	logger := slog.New(slog.NewTextHandler(&said, nil))
	defer bell.New(db, "", logger).Listen(func(due float64) {
		if due == 1 {
			between.Store(true)
			<-goOn
		}
	})()
	defer release()
	awaitWaits(t, &sent, 2) // the first of them looks for room
	s.ringUntil(t, between.Load)

	sent.Reset()
	defer bell.New(db, "second", logger).Listen(func(float64) {})()
	awaitWaits(t, &sent, 2)
	release()
	said.await(t) // that there is no room
}

// TestAStoreDoesNotLiveInTheGapsOfAnother, which leaves its connection to a ping whenever it is rung.
func TestAStoreDoesNotLiveInTheGapsOfAnother(t *testing.T) {
	t.Parallel()
	s := newScene(t, mongotest.Standalone(t))
	sent := mongotest.Commands{Bells: true}
	db := s.server.Client(t, options.Client().SetMaxPoolSize(2).SetMonitor(sent.Monitor())).Database(s.db.Name())
	var said log
	logger := slog.New(slog.NewTextHandler(&said, nil))
	defer bell.New(db, "", logger).Listen(func(float64) {})()
	awaitWaits(t, &sent, 2)
	defer bell.New(db, "second", logger).Listen(func(float64) {})()
	s.ringUntil(t, func() bool { return said.lines() > 0 })
}

func TestAPingThatIsRefusedIsNoLackOfRoom(t *testing.T) {
	t.Parallel()
	cluster := mongotest.Start(t, mongotest.Options{})
	require.NoError(t, cluster.Client().Database("admin").RunCommand(t.Context(), bson.D{
		{Key: "configureFailPoint", Value: "failCommand"}, {Key: "mode", Value: bson.M{"times": 1}},
		{Key: "data", Value: bson.M{"failCommands": bson.A{"ping"}, "errorCode": 8}},
	}).Err())
	sent := mongotest.Commands{Bells: true}
	db := cluster.Client(options.Client().SetMinPoolSize(2).SetMonitor(sent.Monitor())).Database("refused")
	var said log
	defer bell.New(db, "", slog.New(slog.NewTextHandler(&said, nil))).Listen(func(float64) {})()
	awaitWaits(t, &sent, 2)
	require.Zero(t, said.lines())
}

// ringUntil rings more often than a look for room lasts.
func (s *scene) ringUntil(t *testing.T, done func() bool) {
	t.Helper()
	require.Eventually(t, func() bool { s.sender.Ring(1); return done() }, time.Minute, 430*time.Millisecond)
	require.NoError(t, s.sender.Idle(t.Context()))
}

// awaitWaits waits until cursors have begun n waits.
func awaitWaits(t *testing.T, sent *mongotest.Commands, n int) {
	t.Helper()
	isOther := func(name string) bool { return name != "getMore" }
	require.Eventually(t, func() bool { return len(slices.DeleteFunc(sent.Names(), isOther)) >= n }, time.Minute, time.Millisecond)
}
