package faults_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// usage is the process's resource usage after a garbage collection.
type usage struct{ heap, goroutines, files float64 }

func measureUsage() usage {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	u := usage{heap: float64(m.HeapAlloc), goroutines: float64(runtime.NumGoroutine())}
	if files, err := os.ReadDir("/proc/self/fd"); err == nil {
		u.files = float64(len(files))
	}
	return u
}

func average(all []usage) (sum usage) {
	n := float64(len(all))
	for _, u := range all {
		sum.heap, sum.goroutines, sum.files = sum.heap+u.heap/n, sum.goroutines+u.goroutines/n, sum.files+u.files/n
	}
	return sum
}

// TestResourceUsageStaysFlat runs executions whose events a relay forwards to a bus, and compares resource
// usage in the first and last third of the run. It is not parallel, because other tests would distort the
// measurements.
func TestResourceUsageStaysFlat(t *testing.T) {
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true})
	client, err := mongo.Connect(options.Client().ApplyURI(cluster.URI()).SetMaxPoolSize(20))
	require.NoError(t, err)
	s := newSoak(t, client)
	ctx, stop := context.WithCancel(t.Context())
	var all sync.WaitGroup
	s.run(ctx, t, &all)

	const samples = 33
	pause := faultDuration(t) / samples
	taken := make([]usage, 0, samples)
	for range samples {
		s.awaitProgress(t, pause)
		taken = append(taken, measureUsage())
	}
	stop()
	all.Wait()
	taken = taken[samples/10:] // skip the warm-up, in which pools fill
	third := len(taken) / 3
	first, last := average(taken[:third]), average(taken[len(taken)-third:])
	t.Logf("%d commits, %d handled; heap %.1f and %.1f MiB, %.0f and %.0f goroutines, %.0f and %.0f files", s.commits, s.handled,
		first.heap/(1<<20), last.heap/(1<<20), first.goroutines, last.goroutines, first.files, last.files)
	require.Positive(t, s.commits)
	require.Positive(t, s.handled)
	require.Less(t, last.heap, 1.5*first.heap+1<<20, "heap leak")
	require.Less(t, last.goroutines, 1.3*first.goroutines+10, "goroutine leak")
	require.Less(t, last.files, 1.3*first.files+10, "file descriptor leak")

	disconnecting, cancel := context.WithTimeout(context.WithoutCancel(t.Context()), 10*time.Second)
	defer cancel()
	require.NoError(t, client.Disconnect(disconnecting))
	require.NoError(t, waitUntilIdle(disconnecting, cluster.URI(), true))
}

// soak is a workload that uses both stores, a relay and a bus.
type soak struct {
	db     *mongo.Database
	store  *mongostore.Store
	events *outbox.Store
	bus    *outbox.Bus
	relay  *mongostore.Relay

	mu               sync.Mutex
	commits, handled int
}

// soakEvent is the event that the relay forwards to the bus.
type soakEvent struct{ N int }

func (soakEvent) EventType() string { return "soaked" }

func newSoak(t *testing.T, client *mongo.Client) *soak {
	t.Helper()
	s := &soak{db: client.Database("soak")}
	var err error
	s.store, err = mongostore.New(client, mongostore.Config{Database: "soak"})
	require.NoError(t, err)
	require.NoError(t, s.store.Setup(t.Context()))
	s.events, err = outbox.New(client, outbox.Config{Database: "soak"})
	require.NoError(t, err)
	require.NoError(t, s.events.Setup(t.Context()))
	s.bus, err = outbox.NewBus(s.events, outbox.BusConfig{PurgeEvery: time.Second, KeepCompleted: time.Second})
	require.NoError(t, err)
	count := func(context.Context, outbox.Event[soakEvent]) error {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.handled++
		return nil
	}
	require.NoError(t, outbox.Subscribe(s.bus, "plain", count, outbox.SubscribeOptions{}))
	require.NoError(t, outbox.Subscribe(s.bus, "inside", func(ctx context.Context, e outbox.Event[soakEvent]) error {
		_, err := s.db.Collection("effects").UpdateOne(ctx, bson.D{{Key: "_id", Value: e.Key}}, bson.D{{Key: "$inc", Value: bson.D{{Key: "n", Value: 1}}}}, upsert)
		return err
	}, outbox.SubscribeOptions{Transactional: true}))
	s.relay, err = s.store.NewRelay(mongostore.Handlers{
		Outbox: s.bus.Forward(func(mongostore.OutboxEntry) string { return "soaked" }),
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer:  func(context.Context, mongostore.Timer) error { return nil },
	}, mongostore.RelayConfig{})
	require.NoError(t, err)
	return s
}

func (s *soak) run(ctx context.Context, t *testing.T, all *sync.WaitGroup) {
	all.Go(func() { _ = s.relay.Run(ctx) })
	all.Go(func() { _ = s.bus.Run(ctx) })
	for w := range 3 {
		all.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				if err := s.step(ctx, w, n); err != nil && ctx.Err() == nil {
					t.Errorf("step %d of worker %d: %v", n, w, err)
					return
				}
			}
		})
	}
}

// awaitProgress lets the workload run for d, and longer until it has committed again and the bus has started to
// deliver. Samples of a workload that stalled while it warmed up would make the later ones look like a leak.
func (s *soak) awaitProgress(t *testing.T, d time.Duration) {
	counts := func() (commits, handled int) {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.commits, s.handled
	}
	before, _ := counts()
	time.Sleep(d)
	for began := time.Now(); !t.Failed(); time.Sleep(10 * time.Millisecond) {
		if commits, handled := counts(); commits > before && handled > 0 {
			return
		}
		if time.Since(began) > retryTimeout {
			t.Error("the workload makes no progress")
		}
	}
}

// step commits once. Every 20th step also runs the listings and deletes an old execution, so that the
// database does not grow.
func (s *soak) step(ctx context.Context, w, n int) error {
	id := fmt.Sprintf("x-%d-%d", w, n/20)
	_, err := s.store.Update(ctx, id, &counter{}, mongostore.UpdateOptions{Create: true, EventID: fmt.Sprint("ev-", n)}, func(ch *mongostore.Changes) error {
		ch.Emits = []mongostore.Emit{{Event: soakEvent{n}}}
		ch.Timers = []mongostore.TimerOp{{Path: "A", FireAt: time.Now()}}
		ch.Trace = bson.D{{Key: "n", Value: n}}
		return nil
	})
	if err != nil {
		return err
	}
	s.mu.Lock()
	s.commits++
	s.mu.Unlock()
	if n%20 != 19 {
		return nil
	}
	for _, err := range s.store.All(ctx, mongostore.ListOptions{IDPrefix: fmt.Sprintf("x-%d", w), Limit: 2}) {
		if err != nil {
			return err
		}
	}
	if _, err := s.events.List(ctx, outbox.ListOptions{Limit: 5}); err != nil {
		return err
	}
	if _, err := s.store.PendingOutbox(ctx, 5); err != nil {
		return err
	}
	in, err := s.store.Inspect(ctx, fmt.Sprintf("x-%d-%d", w, n/20-3))
	if err != nil || len(in.Outbox)+len(in.Timers) > 0 {
		return nil // the execution does not exist yet or still has pending entries
	}
	_ = s.store.Delete(ctx, in.Summary.ID, in.Summary.Version) // may fail while the relay holds a lease
	return nil
}

// checkServerLeaks runs at the end of the suite and returns an error if cursors or transactions stay open. It
// ignores servers that are down or require a password. The timeout allows for a notifier's listener, which
// waits up to 20 s.
func checkServerLeaks(uri string) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var open *openError
	if err := waitUntilIdle(ctx, uri, false); errors.As(err, &open) {
		return err
	}
	return nil
}

func init() { mongotest.CheckBeforeStop = checkServerLeaks }

// openError lists the resources that are still open on a server.
type openError struct{ resources string }

func (e *openError) Error() string { return "the server still has open " + e.resources }

// waitUntilIdle waits until the server has no open cursors or transactions and, if disconnected is true, no
// sessions other than its own.
func waitUntilIdle(ctx context.Context, uri string, disconnected bool) error {
	selection := shortSelectionTimeout // at the end of the suite, the server may be down
	if disconnected {
		selection = longSelectionTimeout
	}
	client, err := mongo.Connect(options.Client().ApplyURI(uri), selection)
	if err != nil {
		return err
	}
	defer func() { _ = client.Disconnect(context.WithoutCancel(ctx)) }()
	for {
		callCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*time.Second) // ctx expiring must not hide the last result
		err := checkNothingOpen(callCtx, client, disconnected)
		cancel()
		if _, ok := errors.AsType[*openError](err); !ok {
			return err
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(50 * time.Millisecond):
		}
	}
}

func checkNothingOpen(ctx context.Context, client *mongo.Client, disconnected bool) error {
	admin := client.Database("admin")
	if err := admin.RunCommand(ctx, bson.D{{Key: "refreshLogicalSessionCacheNow", Value: 1}}).Err(); err != nil {
		return err
	}
	status, err := admin.RunCommand(ctx, bson.D{{Key: "serverStatus", Value: 1}}).Raw()
	if err != nil {
		return err
	}
	var open []string
	for what, path := range map[string][]string{
		"cursors": {"metrics", "cursor", "open", "total"}, "transactions": {"transactions", "currentOpen"}, "sessions": {"logicalSessionRecordCache", "activeSessionsCount"},
	} {
		n, _ := status.Lookup(path...).AsInt64OK()
		if what == "sessions" {
			n-- // exclude this client's session
			if !disconnected {
				n = 0
			}
		}
		if n > 0 {
			open = append(open, fmt.Sprintf("%s: %d", what, n))
		}
	}
	if len(open) > 0 {
		return &openError{strings.Join(open, ", ") + describeCursors(ctx, admin)}
	}
	return nil
}

// describeCursors returns one line per open cursor, including the command that opened it.
func describeCursors(ctx context.Context, admin *mongo.Database) (lines string) {
	found, err := admin.Aggregate(ctx, mongo.Pipeline{
		{{Key: "$currentOp", Value: bson.D{{Key: "allUsers", Value: true}, {Key: "idleCursors", Value: true}}}},
		{{Key: "$match", Value: bson.D{{Key: "cursor", Value: bson.D{{Key: "$exists", Value: true}}}}}},
	})
	if err != nil {
		return "\n" + err.Error()
	}
	for found.Next(ctx) {
		lines += fmt.Sprintf("\n%.1000s", found.Current.Lookup("cursor"))
	}
	return lines
}

// TestEveryPackageChecksForLeaks requires a goroutine leak check in each tested package that starts
// goroutines or connects to a server.
func TestEveryPackageChecksForLeaks(t *testing.T) {
	t.Parallel()
	startsGoroutine := regexp.MustCompile(`(?m)^\s*go [\w.]+[(\[]|\.Go\(|AfterFunc\(|mongo\.Connect\(|/testenv/mongotest"`)
	checksLeaks := regexp.MustCompile(`mongotest\.Main\w*\(m\b|goleak\.VerifyTestMain\(m\b|\bMain\(m\)`)
	concurrent, checked := map[string]bool{}, map[string]bool{}
	err := filepath.WalkDir(filepath.Join("..", ".."), func(path string, d fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.Contains(path, string(filepath.Separator)+"_") || strings.Contains(path, "testdata") {
			return err
		}
		text, err := os.ReadFile(path)
		dir := filepath.Dir(path)
		concurrent[dir] = concurrent[dir] || startsGoroutine.Match(text)
		if strings.HasSuffix(path, "_test.go") {
			checked[dir] = checked[dir] || checksLeaks.Match(text)
		}
		return err
	})
	require.NoError(t, err)
	require.Greater(t, len(checked), 10)
	for dir, ok := range checked {
		if concurrent[dir] && !ok {
			t.Errorf("%s starts goroutines and has no TestMain with mongotest.Main or goleak.VerifyTestMain", dir)
		}
	}
}
