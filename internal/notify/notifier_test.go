package notify_test

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/notify"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var discard = slog.New(slog.DiscardHandler)

// fixture is a test database and a Notifier that sends notifications to it.
type scene struct {
	server *mongotest.Server
	db     *mongo.Database
	sender *notify.Notifier
}

// listener is a Notifier that records the due times it receives.
type listener struct {
	*notify.Notifier
	heard chan float64
}

func newScene(t *testing.T, server *mongotest.Server) *scene {
	t.Helper()
	client, name := server.Database(t)
	s := &scene{server: server, db: client.Database(name)}
	s.sender = notify.New(s.db, "", discard)
	t.Cleanup(func() { require.NoError(t, s.sender.Idle(t.Context())) })
	return s
}

// listen starts a listener on a separate client for the rest of the test, and waits until its cursor is open.
func (s *scene) listen(t *testing.T, opts ...*options.ClientOptions) *listener {
	t.Helper()
	l := &listener{notify.New(s.server.Client(t, opts...).Database(s.db.Name()), "", discard), make(chan float64, 10_000)}
	t.Cleanup(l.Listen(context.WithoutCancel(t.Context()), time.Minute, func(due float64) { l.heard <- due }))
	l.until(t, true)
	return l
}

func (l *listener) until(t *testing.T, hears bool) {
	t.Helper()
	require.Eventually(t, func() bool { return l.Hears() == hears }, time.Minute, time.Millisecond)
}

// awaitDue waits for a notification with the given due time.
func (l *listener) await(t *testing.T, due float64) {
	t.Helper()
	for timeout := time.After(time.Minute); ; {
		select {
		case got := <-l.heard:
			if got == due {
				return
			}
		case <-timeout:
			require.Fail(t, "nothing was heard")
		}
	}
}

func (s *scene) names(t *testing.T) []string {
	t.Helper()
	names, err := s.db.ListCollectionNames(t.Context(), bson.D{})
	require.NoError(t, err)
	return names
}

func TestARingIsHeardInAnotherProcess(t *testing.T) {
	t.Parallel()
	for name, server := range map[string]func(testing.TB) *mongotest.Server{"Standalone": mongotest.Standalone, "ReplicaSet": mongotest.ReplicaSet} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newScene(t, server(t))
			require.NoError(t, s.sender.Make(t.Context()))
			require.NoError(t, s.sender.Make(t.Context()), "it is there")
			one, impatient := s.listen(t), s.listen(t, options.Client().SetTimeout(2*time.Second))
			for i := range 20 {
				due := float64(i) + 0.5
				s.sender.Ring(due)
				one.await(t, due)
				impatient.await(t, due)
			}
		})
	}
}

func TestWhoListensMakesTheCollection(t *testing.T) {
	t.Parallel()
	s := newScene(t, mongotest.Standalone(t))
	l := s.listen(t)
	require.Equal(t, []string{notify.Collection}, s.names(t))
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
		l.until(t, false)
		l.until(t, true)
		due := float64(i) + 1
		s.sender.Ring(due)
		l.await(t, due)
	}
}

func TestARingMakesNothing(t *testing.T) {
	t.Parallel()
	s := newScene(t, mongotest.Standalone(t))
	s.sender.Ring(1)
	require.NoError(t, s.sender.Idle(t.Context()))
	require.Empty(t, s.names(t))

	_, err := s.db.Collection(notify.Collection).InsertOne(t.Context(), bson.D{{Key: "tone", Value: "c"}}) // an unrelated collection with the same name
	require.NoError(t, err)
	require.NoError(t, s.sender.Make(t.Context()))
	s.sender.Ring(1)
	require.NoError(t, s.sender.Idle(t.Context()))
	n, err := s.db.Collection(notify.Collection).CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.EqualValues(t, 1, n)
}

func TestManyRingsAreFew(t *testing.T) {
	t.Parallel()
	s := newScene(t, mongotest.Standalone(t))
	sent := mongotest.Commands{Bells: true}
	b := notify.New(s.server.Client(t, options.Client().SetMonitor(sent.Monitor())).Database(s.db.Name()), "", discard)
	require.NoError(t, b.Make(t.Context()))
	sent.Reset()
	began := time.Now()
	for time.Since(began) < 200*time.Millisecond {
		b.Ring(1)
	}
	require.NoError(t, b.Idle(t.Context()))
	lasted := time.Since(began)
	require.LessOrEqual(t, len(sent.Names()), int(lasted/(20*time.Millisecond))+3)
	require.NotEmpty(t, sent.Names())
}

func TestTheServerGoesAwayAndComesBack(t *testing.T) {
	t.Parallel()
	s := newScene(t, mongotest.Standalone(t))
	require.NoError(t, s.sender.Make(t.Context()))
	proxy := mongotest.NewProxy(t, s.server.Addr(t))
	l := s.listen(t, mongotest.Through(proxy))
	proxy.Refuse(true)
	proxy.CutAll()
	l.until(t, false)
	proxy.Refuse(false)
	l.until(t, true)
	s.sender.Ring(2)
	l.await(t, 2)
}

// logBuffer collects log output. It is safe for concurrent use.
type log struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *log) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *log) lines() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.text.String(), "\n")
}

func (l *log) await(t *testing.T) {
	t.Helper()
	require.Eventually(t, func() bool { return l.lines() > 0 }, time.Minute, 10*time.Millisecond)
}

func TestAnotherCollectionOfThatNameIsLeftAlone(t *testing.T) {
	t.Parallel()
	s := newScene(t, mongotest.Standalone(t))
	_, err := s.db.Collection(notify.Collection).InsertOne(t.Context(), bson.D{{Key: "tone", Value: "c"}})
	require.NoError(t, err)
	var said log
	b := notify.New(s.db, "", slog.New(slog.NewTextHandler(&said, nil)))
	leave := b.Listen(context.WithoutCancel(t.Context()), time.Minute, func(float64) {})
	said.await(t)
	require.False(t, b.Hears())
	<-time.After(500 * time.Millisecond) // the listener retries meanwhile, and must not log again
	leave()
	require.Equal(t, 1, said.lines())
	n, err := s.db.Collection(notify.Collection).CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.EqualValues(t, 1, n)
}

// A client's only connection must stay free for its other commands.
func TestAClientWithOneConnection(t *testing.T) {
	t.Parallel()
	s := newScene(t, mongotest.Standalone(t))
	require.NoError(t, s.sender.Make(t.Context()))
	var said log
	sent := mongotest.Commands{Bells: true}
	client := s.server.Client(t, options.Client().SetMaxPoolSize(1).SetMonitor(sent.Monitor()))
	b := notify.New(client.Database(s.db.Name()), "", slog.New(slog.NewTextHandler(&said, nil)))
	defer b.Listen(context.WithoutCancel(t.Context()), time.Minute, func(float64) {})()
	said.await(t)
	require.False(t, b.Hears())
	require.NoError(t, client.Ping(t.Context(), nil))
	require.NotContains(t, sent.Names(), "getMore", "any wait would block the only connection")
}

// At most four stores listen on one client, so that connections stay free for other commands.
func TestManyStoresOfOneClient(t *testing.T) {
	t.Parallel()
	s := newScene(t, mongotest.Standalone(t))
	client := s.server.Client(t, options.Client().SetMaxPoolSize(6))
	hear := 0
	for i := range 8 {
		var said log
		b := notify.New(client.Database(s.db.Name()), fmt.Sprint("store", i), slog.New(slog.NewTextHandler(&said, nil)))
		defer b.Listen(context.WithoutCancel(t.Context()), time.Minute, func(float64) {})()
		require.Eventually(t, func() bool { return b.Hears() || said.lines() > 0 }, time.Minute, time.Millisecond)
		if b.Hears() {
			hear++
		}
	}
	require.Equal(t, 4, hear)
}

// Copying a database document by document leaves the collection uncapped.
func TestACopyThatIsNotCappedDoesNotGrow(t *testing.T) {
	t.Parallel()
	s := newScene(t, mongotest.Standalone(t))
	const copied = 20_000
	docs := make([]any, copied)
	for i := range docs {
		docs[i] = bson.D{{Key: "due", Value: 0.0}}
	}
	_, err := s.db.Collection(notify.Collection).InsertMany(t.Context(), docs)
	require.NoError(t, err)
	for range 10 {
		s.sender.Ring(1)
		require.NoError(t, s.sender.Idle(t.Context()))
	}
	n, err := s.db.Collection(notify.Collection).CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.LessOrEqual(t, int(n), copied+1)
}

// A pool whose connections are in use must not be mistaken for a pool that is too small.
func TestABusyClientListens(t *testing.T) {
	t.Parallel()
	s := newScene(t, mongotest.Standalone(t))
	require.NoError(t, s.sender.Make(t.Context()))
	proxy := mongotest.NewProxy(t, s.server.Addr(t))
	release := make(chan struct{})
	proxy.OnRequest(mongotest.Always(mongotest.Hold(release), "dbStats"))
	client := s.server.Client(t, mongotest.Through(proxy), options.Client().SetMaxPoolSize(2))
	busy := make(chan error)
	go func() {
		busy <- client.Database("admin").RunCommand(t.Context(), bson.D{{Key: "dbStats", Value: 1}}).Err()
	}()
	require.Eventually(t, func() bool { return proxy.Requests().Held > 0 }, time.Minute, time.Millisecond)

	var said log
	l := &listener{notify.New(client.Database(s.db.Name()), "", slog.New(slog.NewTextHandler(&said, nil))), make(chan float64, 10_000)}
	defer l.Listen(context.WithoutCancel(t.Context()), time.Minute, func(due float64) { l.heard <- due })()
	l.until(t, true)
	close(release)
	s.sender.Ring(2)
	l.await(t, 2)
	require.Zero(t, said.lines())
	require.NoError(t, <-busy)
}
