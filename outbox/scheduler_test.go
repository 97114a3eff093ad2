package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

type placedHandler = func(context.Context, outbox.Event[placed]) error

// jobIDs returns n event IDs that sort in their order.
func jobIDs(prefix string, n int) (ids []string) {
	for i := range n {
		ids = append(ids, fmt.Sprintf("%s-%03d", prefix, i))
	}
	return ids
}

// enqueue appends events for a handler, behind all earlier ones. Their Order is their ID.
func (b *bundle) enqueue(t *testing.T, handler, key string, ids ...string) {
	t.Helper()
	var all []outbox.Message
	for _, id := range ids {
		all = append(all, outbox.Message{ID: id, Type: placed{}.EventType(), Key: key, Payload: placed{Order: id}, Handlers: []string{handler}})
	}
	b.append(t, all...)
	b.clock.Advance(time.Second)
}

// busWith returns a bus with the one handler h.
func busWith(t *testing.T, s *outbox.Store, cfg outbox.BusConfig, opts outbox.SubscribeOptions, handle placedHandler) *outbox.Bus {
	t.Helper()
	bus := newBusOn(t, s, cfg)
	subscribe(t, bus, "h", handle, opts)
	return bus
}

// blockUntilEnd returns a handler that reports each call on started, and returns when the test ends.
func blockUntilEnd(t *testing.T) (handle placedHandler, started <-chan outbox.Event[placed]) {
	calls := make(chan outbox.Event[placed], 1000)
	return func(_ context.Context, e outbox.Event[placed]) error {
		calls <- e
		<-t.Context().Done()
		return nil
	}, calls
}

// slowdown is a handler with one worker. It returns immediately until the bus has prefetched two deliveries;
// that call blocks until Resume is closed or the test ends.
type slowdown struct {
	recorder
	*mongotest.Stall
}

func newSlowdown() *slowdown { return &slowdown{Stall: mongotest.NewStall()} }

func (s *slowdown) bus(t *testing.T, store *outbox.Store, cfg outbox.BusConfig, opts outbox.SubscribeOptions) *outbox.Bus {
	t.Helper()
	cfg.Observe, opts.Concurrency = s.observe, 1
	return busWith(t, store, cfg, opts, func(_ context.Context, e outbox.Event[placed]) error {
		if s.add(e.ID); len(s.eventsOf("claimed")) >= len(s.list())+2 {
			s.BlockOnce(t)
		}
		return nil
	})
}

// crashableStore is the store of a simulated process. After Crash, none of its commands reach the server.
type crashableStore struct {
	*outbox.Store
	*mongotest.Process
}

func (b *bundle) newCrashableStore(t *testing.T) *crashableStore {
	t.Helper()
	proxy := mongotest.NewProxy(t, b.server.Addr(t))
	process := mongotest.NewProcess(proxy)
	client := b.server.Client(t, b.through(t, proxy).SetMonitor(process.Monitor()))
	s, err := outbox.New(client, outbox.Config{Database: b.db.Name(), Clock: b.clock, Logger: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	s.ExpectNoLocks()
	return &crashableStore{Store: s, Process: process}
}

var stopAtOnce = outbox.BusConfig{StopTimeout: time.Millisecond}

// drainUntilCrash reports whether the process crashed before the bus had drained the store. If so, it lets
// the leases expire.
func (b *bundle) drainUntilCrash(t *testing.T, m *crashableStore, bus *outbox.Bus) (crashed bool) {
	t.Helper()
	if crashed = m.DrainUntilCrash(t, bus.Drain); crashed {
		b.clock.Advance(time.Minute)
	}
	return crashed
}

// idsWithStatus returns the IDs of the deliveries in a state.
func (b *bundle) idsWithStatus(t *testing.T, status string) (ids []string) {
	t.Helper()
	assert.NoError(t, b.deliveries.Distinct(t.Context(), "_id", kv("status", status)).Decode(&ids))
	return ids
}

func TestBusScheduling(t *testing.T) { run(t, schedulingTests) }

var schedulingTests = tests{
	"BusyBusLeavesUnstartedWorkToOtherBuses": func(t *testing.T, b *bundle) {
		b.enqueue(t, "h", "", jobIDs("job", 20)...)
		var first recorder
		handle, started := blockUntilEnd(t)
		startBus(t, busWith(t, b.store, outbox.BusConfig{Observe: first.observe}, outbox.SubscribeOptions{}, handle))
		for range 4 {
			mongotest.Receive(t, started)
		}
		startBus(t, busWith(t, b.newStore(t, b.client), outbox.BusConfig{}, outbox.SubscribeOptions{Concurrency: 16}, handle))
		for range 16 {
			require.Equal(t, 1, mongotest.Receive(t, started).Attempt)
		}
		require.Len(t, first.eventsOf("claimed"), 4)
	},

	"PrefetchedLeasesAreReleasedInPlace": func(t *testing.T, b *bundle) {
		ids, due := jobIDs("job", 12), b.clock.Now()
		b.enqueue(t, "h", "", ids...)
		slow := newSlowdown()
		bus := slow.bus(t, b.store, outbox.BusConfig{}, outbox.SubscribeOptions{})
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		ended := make(chan error, 1)
		go func() { ended <- bus.Run(ctx) }()
		mongotest.Receive(t, slow.Blocked)
		eventually(t, func() bool { return len(b.idsWithStatus(t, "processing")) == 1 }, "only the running lease is kept")
		cancel()
		close(slow.Resume)
		require.NoError(t, mongotest.Receive(t, ended))
		for _, id := range mongotest.Except(ids, slow.list()) {
			require.WithinDuration(t, due, b.doc(t, "h:"+id).Lookup("due_at").Time(), 0, id)
		}
		var got []string
		for _, d := range b.claim(t, len(ids)) {
			require.Equal(t, 1, d.Attempt, d.ID)
			got = append(got, d.Message.ID)
		}
		require.Equal(t, mongotest.Except(ids, slow.list()), got)
	},

	"AnIdleBusIsWokenForReleasedLeases": func(t *testing.T, b *bundle) {
		ids := jobIDs("job", 12)
		b.enqueue(t, "h", "", ids...)
		// By the idle bus's lagging clock, nothing is due until the other bus blocks.
		lagging := mongostoretest.NewClock(b.clock.Now().Add(-2 * time.Hour))
		sent := mongotest.Commands{IncludeNotifier: true}
		other, err := outbox.New(b.server.Client(t, options.Client().SetMonitor(sent.Monitor())), outbox.Config{Database: b.db.Name(), Clock: lagging})
		require.NoError(t, err)
		var idle recorder
		bus := busWith(t, other, outbox.BusConfig{}, outbox.SubscribeOptions{}, idle.handle)
		bus.StopPollingWhenIdle()
		startBus(t, bus)
		eventually(t, func() bool { return slices.Contains(sent.Names(), "getMore") }, "the idle bus listens for notifications")

		slow := newSlowdown()
		slow.BeforeBlocking = func() { lagging.Advance(2 * time.Hour) }
		startBus(t, slow.bus(t, b.store, outbox.BusConfig{LeaseFor: time.Hour}, outbox.SubscribeOptions{}))
		mongotest.Receive(t, slow.Blocked)
		rest := mongotest.Except(ids, slow.list())
		eventually(t, func() bool { return len(idle.list()) >= len(rest) }, "the idle bus delivers the rest")
		require.ElementsMatch(t, rest, idle.list())
	},

	"RetriesDoNotCrowdOutAFirstAttempt": func(t *testing.T, b *bundle) {
		const retries = 12
		b.enqueue(t, "h", "", jobIDs("failing", retries)...)
		fail := func(context.Context, outbox.Event[placed]) error { return errors.New("down") }
		require.Zero(t, drain(t, busWith(t, b.store, outbox.BusConfig{}, outbox.SubscribeOptions{}, fail)))
		b.clock.Advance(time.Minute)
		b.enqueue(t, "h", "", "new")
		var calls recorder
		delivered := make(chan struct{})
		drain(t, busWith(t, b.store, outbox.BusConfig{}, outbox.SubscribeOptions{Concurrency: 1}, func(ctx context.Context, e outbox.Event[placed]) error {
			if calls.add(e.ID); e.ID == "new" {
				close(delivered)
				return nil
			}
			select { // the scheduler measures the share of retries in real time
			case <-delivered:
			case <-time.After(250 * time.Millisecond):
			}
			return fail(ctx, e)
		}))
		require.Len(t, calls.list(), retries+1, "no retry is starved either")
		require.Less(t, slices.Index(calls.list(), "new"), retries/2)
	},

	"NoHandlerStartsAfterTheContextEnds": func(t *testing.T, b *bundle) {
		ids := jobIDs("job", 12)
		b.enqueue(t, "h", "", ids...)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		slow := newSlowdown()
		var completed []string
		slow.BeforeBlocking = func() {
			completed = slow.list()
			cancel()
		}
		close(slow.Resume)
		require.NoError(t, slow.bus(t, b.store, outbox.BusConfig{StopTimeout: time.Hour}, outbox.SubscribeOptions{}).Run(ctx))
		require.Equal(t, completed, slow.list())
		require.Len(t, b.idsWithStatus(t, "completed"), len(completed))
		rest := b.claim(t, len(ids))
		require.Len(t, rest, len(ids)-len(completed))
		for _, d := range rest {
			require.Equal(t, 1, d.Attempt, d.ID)
		}
	},
}

func TestBusCrashes(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	all := tests{
		"PrefetchedWorkKeepsItsOnlyAttempt":                        func(t *testing.T, b *bundle) { requireUnstartedNotCharged(t, b, 1) },
		"PrefetchedWorkKeepsAllItsAttempts":                        func(t *testing.T, b *bundle) { requireUnstartedNotCharged(t, b, 2) },
		"JobsRunConcurrentlyAfterThreeCrashesAndDoNotBlockNewJobs": requireConcurrentAfterCrashes,
	}
	for name, arrange := range poisonPositions {
		for _, maxAttempts := range []int{2, 4} {
			all[fmt.Sprintf("OnlyAPoisonMessage%sIsDeadLetteredAfter%d", name, maxAttempts)] = func(t *testing.T, b *bundle) {
				b.enqueue(t, "h", "", "neighbour-1")
				b.enqueue(t, "other", "", "neighbour-2")
				arrange(t, b)
				requirePoisonIsolated(t, b, maxAttempts)
			}
		}
	}
	run(t, all)
}

// requireUnstartedNotCharged crashes a bus that holds prefetched leases. Their deliveries must then
// survive maxAttempts-1 errors.
func requireUnstartedNotCharged(t *testing.T, b *bundle, maxAttempts int) {
	opts, m := outbox.SubscribeOptions{MaxAttempts: maxAttempts}, b.newCrashableStore(t)
	var ids []string
	var slow *slowdown
	for round, hasCrashed := 0, false; !hasCrashed; round++ { // on a busy machine, handlers can seem too slow for prefetching
		require.Less(t, round, 20, "the bus never prefetched")
		ids, slow = jobIDs(fmt.Sprintf("round%d-job", round), 12), newSlowdown()
		b.enqueue(t, "h", "", ids...)
		slow.BeforeBlocking = m.Crash
		hasCrashed = b.drainUntilCrash(t, m, slow.bus(t, m.Store, stopAtOnce, opts))
	}

	var calls, delivered recorder
	drain(t, busWith(t, b.store, outbox.BusConfig{}, opts, func(ctx context.Context, e outbox.Event[placed]) error {
		calls.add(e.ID)
		if own := slices.DeleteFunc(calls.list(), func(id string) bool { return id != e.ID }); len(own) < maxAttempts {
			return mongostore.RetryAfter(0, errors.New("down"))
		}
		return delivered.handle(ctx, e)
	}))
	require.Subset(t, delivered.list(), mongotest.Except(ids, slow.list()))
}

func requireConcurrentAfterCrashes(t *testing.T, b *bundle) {
	const jobs = 20
	opts := outbox.SubscribeOptions{Concurrency: 32}
	b.enqueue(t, "h", "", jobIDs("job", jobs)...)
	for range 3 { // the bus does not count a crash in the first run
		m := b.newCrashableStore(t)
		var started atomic.Int64
		require.True(t, b.drainUntilCrash(t, m, busWith(t, m.Store, stopAtOnce, opts, func(context.Context, outbox.Event[placed]) error {
			if started.Add(1) == jobs {
				m.Crash()
			}
			<-t.Context().Done()
			return nil
		})))
	}
	handle, started := blockUntilEnd(t)
	startBus(t, busWith(t, b.store, outbox.BusConfig{}, opts, handle))
	for range jobs / 2 {
		mongotest.Receive(t, started)
	}
	b.enqueue(t, "h", "", "new")
	for id := ""; id != "new"; {
		id = mongotest.Receive(t, started).ID
	}
}

// poisonPositions append the event "poison", which crashes the process.
var poisonPositions = map[string]func(t *testing.T, b *bundle){
	"": func(t *testing.T, b *bundle) { b.enqueue(t, "h", "", "poison") },
	"ThatWasPrefetched": func(t *testing.T, b *bundle) {
		b.enqueue(t, "h", "", "fast-1", "fast-2", "poison", "tail")
	},
	"BehindOtherEvents": func(t *testing.T, b *bundle) { b.enqueue(t, "h", "key", "before-1", "before-2", "poison", "tail") },
}

// requirePoisonIsolated restarts a bus until it survives. The neighbours take longer than the poison
// message, so they are running at each crash unless the bus separates them.
func requirePoisonIsolated(t *testing.T, b *bundle, maxAttempts int) {
	opts := outbox.SubscribeOptions{Concurrency: 2, MaxAttempts: maxAttempts}
	crashes := 0
	for ; ; crashes++ {
		require.LessOrEqual(t, crashes, maxAttempts+1)
		m := b.newCrashableStore(t)
		handle := func(_ context.Context, e outbox.Event[placed]) error {
			switch {
			case e.ID == "poison":
				<-time.After(50 * time.Millisecond)
				m.Crash()
			case strings.HasPrefix(e.ID, "neighbour"):
				select {
				case <-m.Crashed():
				case <-time.After(500 * time.Millisecond):
				}
			}
			return nil
		}
		bus := busWith(t, m.Store, stopAtOnce, opts, handle)
		subscribe(t, bus, "other", handle, opts)
		if !b.drainUntilCrash(t, m, bus) {
			break
		}
	}
	require.Equal(t, []string{"h:poison"}, b.idsWithStatus(t, "dead"), "after %d crashes", crashes)
	require.GreaterOrEqual(t, crashes, maxAttempts)
	require.Len(t, b.idsWithStatus(t, "completed"), len(allDocs(t, b.deliveries))-1)
}
