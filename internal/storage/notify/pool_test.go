package notify_test

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/testenv/imitate"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// startListening returns a new Notifier once it is listening or has logged its fallback to polling.
func startListening(t *testing.T, db *mongo.Database, prefix string) (notifier *notify.Notifier, leave func()) {
	t.Helper()
	var logs mongotest.LogBuffer
	notifier = notify.New(db, prefix, slog.New(slog.NewTextHandler(&logs, nil)))
	leave = notifier.Listen(context.WithoutCancel(t.Context()), time.Minute, func(float64, notify.Commit) {})
	require.Eventually(t, func() bool { return notifier.IsListening() || logs.LineCount() > 0 }, mongotest.Timeout, time.Millisecond)
	return notifier, leave
}

func TestListenerNeverHoldsOnlyConnection(t *testing.T) {
	t.Parallel()
	for _, interval := range []time.Duration{20 * time.Millisecond, 400 * time.Millisecond} {
		t.Run(interval.String(), func(t *testing.T) {
			t.Parallel()
			s := newFixture(t, mongotest.Standalone(t))
			require.NoError(t, s.sender.CreateCollection(t.Context()))
			sent := mongotest.Commands{IncludeNotifier: true}
			db := s.server.Client(t, options.Client().SetMaxPoolSize(1).SetMonitor(sent.Monitor())).Database(s.db.Name())
			notifier, leave := startListening(t, db, "")
			defer leave()
			attempts := func() int {
				return len(slices.DeleteFunc(sent.Names(), func(name string) bool { return name != "find" }))
			}
			require.Eventually(t, func() bool {
				s.sender.Notify(1)
				return attempts() > 3 || slices.Contains(sent.Names(), "getMore")
			}, mongotest.Timeout, interval)
			require.NoError(t, s.sender.Flush(t.Context()))
			require.NotContains(t, sent.Names(), "getMore")
			require.False(t, notifier.IsListening())
		})
	}
}

func TestListenersLeaveAConnectionFree(t *testing.T) {
	t.Parallel()
	for size, want := range map[uint64]int{1: 0, 2: 1, 3: 2, 4: 3, 5: 4, 100: 4, 0: 4} {
		t.Run(fmt.Sprint("MaxPoolSize ", size), func(t *testing.T) {
			t.Parallel()
			s := newFixture(t, mongotest.Standalone(t))
			db := s.server.Client(t, options.Client().SetMaxPoolSize(size)).Database(s.db.Name())
			listening := 0
			for i := range want + 1 {
				notifier, leave := startListening(t, db, fmt.Sprint("store", i))
				defer leave()
				if notifier.IsListening() {
					listening++
				}
			}
			require.Equal(t, want, listening)
		})
	}
}

func TestListenerTakesOverReleasedConnection(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	db := s.server.Client(t, options.Client().SetMaxPoolSize(2)).Database(s.db.Name())
	_, leaveFirst := startListening(t, db, "first")
	second, leaveSecond := startListening(t, db, "second")
	defer leaveSecond()
	listened := second.IsListening()
	leaveFirst()
	require.False(t, listened)
	require.Eventually(t, second.IsListening, mongotest.Timeout, time.Millisecond)
}

func TestHighLatencyServer(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for a slow server")
	s := newFixture(t, mongotest.Standalone(t))
	require.NoError(t, s.sender.CreateCollection(t.Context()))
	distant := func(t *testing.T, logger *slog.Logger) *notify.Notifier {
		client := mongotest.Connect(t, imitate.Distant(t, s.server.Addr(t)))
		require.NoError(t, client.Ping(t.Context(), nil))
		return notify.New(client.Database(s.db.Name()), "", logger)
	}
	var logs mongotest.LogBuffer
	l := &listener{distant(t, slog.New(slog.NewTextHandler(&logs, nil))), make(chan float64, 100)}
	leave := l.Listen(context.WithoutCancel(t.Context()), time.Minute, func(due float64, _ notify.Commit) { l.received <- due })
	l.awaitListening(t, true)
	t.Run("Sends", func(t *testing.T) {
		sender := distant(t, discardLogger)
		sender.Notify(7)
		require.NoError(t, sender.Flush(t.Context()))
		require.NoError(t, s.db.Collection(notify.Collection).FindOne(t.Context(), bson.D{{Key: "due", Value: 7}}).Err())
		l.awaitDue(t, 7)
	})
	leave()
	require.Zero(t, logs.LineCount(), "a slow connection is not a full pool")
	require.Empty(t, s.openCursors(t))
}

func TestWatchersTakeNoListenerFromARelay(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "creates many collections")
	s := newFixture(t, mongotest.Standalone(t))
	db := s.server.Client(t).Database(s.db.Name())
	for i := range 4 {
		watching := notify.New(db, fmt.Sprint("queue", i), discardLogger)
		t.Cleanup(func() { require.NoError(t, watching.Close(context.Background())) })
		defer watching.KeepListening()()
		require.Eventually(t, watching.IsPrompt, mongotest.Timeout, time.Millisecond)
	}

	relay, leave := startListening(t, db, "relay")
	defer leave()

	require.True(t, relay.IsListening())
}
