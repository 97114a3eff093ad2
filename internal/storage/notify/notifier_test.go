package notify_test

import (
	"context"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var discardLogger = slog.New(slog.DiscardHandler)

// fixture is a test database and a Notifier that sends notifications to it.
type fixture struct {
	server *mongotest.Server
	db     *mongo.Database
	sender *notify.Notifier
}

// listener is a Notifier that records the due times it receives.
type listener struct {
	*notify.Notifier
	received chan float64
}

func newFixture(t *testing.T, server *mongotest.Server) *fixture {
	t.Helper()
	client, name := server.Database(t)
	s := &fixture{server: server, db: client.Database(name)}
	s.sender = notify.New(s.db, "", discardLogger)
	t.Cleanup(func() { require.NoError(t, s.sender.Flush(context.WithoutCancel(t.Context()))) })
	return s
}

// listen starts a listener on a separate client for the rest of the test, and waits until its cursor is open.
func (s *fixture) listen(t *testing.T, opts ...*options.ClientOptions) *listener {
	t.Helper()
	l := &listener{notify.New(s.server.Client(t, opts...).Database(s.db.Name()), "", discardLogger), make(chan float64, 10_000)}
	t.Cleanup(l.Listen(context.WithoutCancel(t.Context()), time.Minute, func(due float64, _ notify.Commit) { l.received <- due }))
	l.awaitListening(t, true)
	return l
}

func (l *listener) awaitListening(t *testing.T, want bool) {
	t.Helper()
	require.Eventually(t, func() bool { return l.IsListening() == want }, time.Minute, time.Millisecond)
}

// awaitDue waits for a notification with the given due time.
func (l *listener) awaitDue(t *testing.T, due float64) {
	t.Helper()
	for timeout := time.After(time.Minute); ; {
		select {
		case got := <-l.received:
			if got == due {
				return
			}
		case <-timeout:
			require.Fail(t, "timed out waiting for a notification")
		}
	}
}

func (s *fixture) collectionNames(t *testing.T) []string {
	t.Helper()
	names, err := s.db.ListCollectionNames(t.Context(), bson.D{})
	require.NoError(t, err)
	return names
}

func TestNotificationReachesOtherClients(t *testing.T) {
	t.Parallel()
	for name, server := range map[string]func(testing.TB) *mongotest.Server{"Standalone": mongotest.Standalone, "ReplicaSet": mongotest.ReplicaSet} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newFixture(t, server(t))
			require.NoError(t, s.sender.CreateCollection(t.Context()))
			require.NoError(t, s.sender.CreateCollection(t.Context()), "the collection already exists")
			one, impatient := s.listen(t), s.listen(t, options.Client().SetTimeout(2*time.Second))
			for i := range 20 {
				due := float64(i) + 0.5
				s.sender.Notify(due)
				one.awaitDue(t, due)
				impatient.awaitDue(t, due)
			}
		})
	}
}

func TestListenerRecreatesCollection(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for seconds")
	s := newFixture(t, mongotest.Standalone(t))
	l := s.listen(t)
	require.Equal(t, []string{notify.Collection}, s.collectionNames(t))
	interrupted := make(chan struct{})
	t.Cleanup(l.Listen(t.Context(), time.Minute, func(float64, notify.Commit) {
		if !l.IsListening() {
			select { // keeps the listener from recreating the collection before drop has returned
			case interrupted <- struct{}{}:
			case <-t.Context().Done():
			}
		}
	}))
	for i, drop := range []func() error{
		func() error { return s.db.Collection(notify.Collection).Drop(t.Context()) },
		func() error { return s.db.Drop(t.Context()) },
		func() error { // the collection's creator crashed before inserting the first document
			if err := s.db.Drop(t.Context()); err != nil {
				return err
			}
			return s.db.CreateCollection(t.Context(), notify.Collection, options.CreateCollection().SetCapped(true).SetSizeInBytes(4096))
		},
	} {
		require.NoError(t, drop())
		select {
		case <-interrupted:
		case <-time.After(mongotest.Timeout):
			require.Fail(t, "the listener did not notice the drop")
		}
		l.awaitListening(t, true)
		due := float64(i) + 1
		s.sender.Notify(due)
		l.awaitDue(t, due)
	}
}

func TestNotifyWritesOnlyToItsOwnCollection(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	s.sender.Notify(1)
	require.NoError(t, s.sender.Flush(t.Context()))
	require.Empty(t, s.collectionNames(t))

	_, err := s.db.Collection(notify.Collection).InsertOne(t.Context(), bson.D{{Key: "tone", Value: "c"}}) // an unrelated collection with the same name
	require.NoError(t, err)
	require.NoError(t, s.sender.CreateCollection(t.Context()))
	s.sender.Notify(1)
	require.NoError(t, s.sender.Flush(t.Context()))
	n, err := s.db.Collection(notify.Collection).CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.EqualValues(t, 1, n)
}

func TestNotificationsAreCoalesced(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	sent := mongotest.Commands{IncludeNotifier: true}
	notifier := notify.New(s.server.Client(t, options.Client().SetMonitor(sent.Monitor())).Database(s.db.Name()), "", discardLogger)
	require.NoError(t, notifier.CreateCollection(t.Context()))
	sent.Reset()
	began := time.Now()
	for time.Since(began) < 200*time.Millisecond {
		notifier.Notify(1)
	}
	require.NoError(t, notifier.Flush(t.Context()))
	lasted := time.Since(began)
	require.LessOrEqual(t, len(sent.Names()), int(lasted/(20*time.Millisecond))+3)
	require.NotEmpty(t, sent.Names())
}

func TestListenerReconnectsAfterOutage(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	require.NoError(t, s.sender.CreateCollection(t.Context()))
	proxy := mongotest.NewProxy(t, s.server.Addr(t))
	l := s.listen(t, mongotest.Through(proxy))
	proxy.Refuse(true)
	proxy.CutAll()
	l.awaitListening(t, false)
	proxy.Refuse(false)
	l.awaitListening(t, true)
	s.sender.Notify(2)
	l.awaitDue(t, 2)
}

func TestListenerLeavesUnrelatedCollectionUnchanged(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	_, err := s.db.Collection(notify.Collection).InsertOne(t.Context(), bson.D{{Key: "tone", Value: "c"}})
	require.NoError(t, err)
	var logs mongotest.LogBuffer
	notifier := notify.New(s.db, "", slog.New(slog.NewTextHandler(&logs, nil)))
	leave := notifier.Listen(context.WithoutCancel(t.Context()), time.Minute, func(float64, notify.Commit) {})
	awaitFirstLine(t, &logs)
	require.False(t, notifier.IsListening())
	<-time.After(500 * time.Millisecond) // the listener retries meanwhile, and must not log again
	leave()
	require.Equal(t, 1, logs.LineCount())
	n, err := s.db.Collection(notify.Collection).CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.EqualValues(t, 1, n)
}

// A client's only connection must stay free for its other commands.
func TestSingleConnectionClientFallsBackToPolling(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	require.NoError(t, s.sender.CreateCollection(t.Context()))
	var logs mongotest.LogBuffer
	sent := mongotest.Commands{IncludeNotifier: true}
	client := s.server.Client(t, options.Client().SetMaxPoolSize(1).SetMonitor(sent.Monitor()))
	notifier := notify.New(client.Database(s.db.Name()), "", slog.New(slog.NewTextHandler(&logs, nil)))
	defer notifier.Listen(context.WithoutCancel(t.Context()), time.Minute, func(float64, notify.Commit) {})()
	awaitFirstLine(t, &logs)
	require.False(t, notifier.IsListening())
	require.NoError(t, client.Ping(t.Context(), nil))
	require.NotContains(t, sent.Names(), "getMore", "any wait would block the only connection")
}

// At most four stores listen on one client, so that connections stay free for other commands.
func TestListenersPerClientAreLimited(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	client := s.server.Client(t, options.Client().SetMaxPoolSize(6))
	listening := 0
	for i := range 8 {
		var logs mongotest.LogBuffer
		notifier := notify.New(client.Database(s.db.Name()), fmt.Sprint("store", i), slog.New(slog.NewTextHandler(&logs, nil)))
		defer notifier.Listen(context.WithoutCancel(t.Context()), time.Minute, func(float64, notify.Commit) {})()
		require.Eventually(t, func() bool { return notifier.IsListening() || logs.LineCount() > 0 }, time.Minute, time.Millisecond)
		if notifier.IsListening() {
			listening++
		}
	}
	require.Equal(t, 4, listening)
}

// Copying a database document by document leaves the collection uncapped.
func TestUncappedCollectionStopsGrowing(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	const copied = 20_000
	docs := make([]any, copied)
	for i := range docs {
		docs[i] = bson.D{{Key: "due", Value: 0.0}}
	}
	_, err := s.db.Collection(notify.Collection).InsertMany(t.Context(), docs)
	require.NoError(t, err)
	for range 10 {
		s.sender.Notify(1)
		require.NoError(t, s.sender.Flush(t.Context()))
	}
	n, err := s.db.Collection(notify.Collection).CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.LessOrEqual(t, int(n), copied+1)
}

// A pool whose connections are in use must not be mistaken for a pool that is too small.
func TestListenWhilePoolIsBusy(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	require.NoError(t, s.sender.CreateCollection(t.Context()))
	proxy := mongotest.NewProxy(t, s.server.Addr(t))
	release := make(chan struct{})
	proxy.OnRequest(mongotest.Always(mongotest.Hold(release), "dbStats"))
	client := s.server.Client(t, mongotest.Through(proxy), options.Client().SetMaxPoolSize(2))
	busy := make(chan error)
	go func() {
		busy <- client.Database("admin").RunCommand(t.Context(), bson.D{{Key: "dbStats", Value: 1}}).Err()
	}()
	require.Eventually(t, func() bool { return proxy.Requests().Held > 0 }, time.Minute, time.Millisecond)

	var logs mongotest.LogBuffer
	l := &listener{notify.New(client.Database(s.db.Name()), "", slog.New(slog.NewTextHandler(&logs, nil))), make(chan float64, 10_000)}
	defer l.Listen(context.WithoutCancel(t.Context()), time.Minute, func(due float64, _ notify.Commit) { l.received <- due })()
	l.awaitListening(t, true)
	close(release)
	s.sender.Notify(2)
	l.awaitDue(t, 2)
	require.Zero(t, logs.LineCount())
	require.NoError(t, <-busy)
}

func awaitFirstLine(t *testing.T, logs *mongotest.LogBuffer) {
	t.Helper()
	require.Eventually(t, func() bool { return logs.LineCount() > 0 }, time.Minute, 10*time.Millisecond)
}
