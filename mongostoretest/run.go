package mongostoretest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/outbox"
)

// Relay is a *mongostore.Relay, an *outbox.Bus or a *flow.Engine.
type Relay interface {
	Drain(ctx context.Context) (int, error)
}

const (
	// RunUntilIdle gives up after this many clock advances per pending item. An item is an execution with
	// undelivered work, a message that one handler of an outbox.Bus has yet to process, or a ticket that waits for a slot.
	maxClockAdvancesPerPendingItem = 200
	defaultRealTimeLimit           = 2 * time.Minute // limits one RunFor or RunUntilIdle call, in real time
	// maxIdleDrainsWithLimits is how many drains in a row may deliver nothing although work is due, if an engine has limits. Start and other
	// calls make a limit's timer due from a background goroutine, possibly just after a drain. Failing the test after the first such drain
	// would make it flaky.
	maxIdleDrainsWithLimits = 20
)

// RunFor simulates the passing of d. Call it instead of the Run method of a flow.Engine, a mongostore.Relay or an outbox.Bus. It lets these
// relays do all work that is due, and advances the clock to the next timer, retry, lease expiry or free slot of a flow.Limit. It repeats
// that until the clock has advanced by d, so two days take milliseconds. The clock stands still while a handler or a step runs.
//
// The clock must be the Config.Clock of the relays' stores. If one relay's handlers create work for another relay, pass both in the same
// call.
//
// RunFor stops the test if it has not finished after 2 minutes of real time, if a due entry is not delivered, or if a handler, workflow or
// step calls t.Fatal. It then prints the pending entries or workflow calls with their errors. See docs/testing.md#using-the-fake-clock.
func (c *Clock) RunFor(tb testing.TB, d time.Duration, relays ...Relay) {
	tb.Helper()
	c.runUntil(tb, c.Now().Add(d), relays)
}

// RunUntilIdle is like [Clock.RunFor], but runs until nothing is pending. It also advances the clock to a run's flow.StartOptions.At and
// Timeout, so use RunFor before a signal that must arrive in time.
//
// It does not wait for paused work, for a run that waits without a timeout, or for a flow.Ticket that the passing of time will not
// admit. [RequireNothingPending] lists the runs that still wait for a limit.
//
// Some work never becomes idle, such as a schedule or a timer that re-arms itself each time it fires. RunUntilIdle therefore stops the test
// after 200 clock advances per pending execution or waiting ticket.
func (c *Clock) RunUntilIdle(tb testing.TB, relays ...Relay) {
	tb.Helper()
	c.runUntil(tb, time.Time{}, relays)
}

// runUntil alternately delivers due work and advances the clock, until the clock reaches end. If end is zero,
// it continues until nothing is pending.
func (c *Clock) runUntil(tb testing.TB, end time.Time, relays []Relay) {
	tb.Helper()
	ctx, cancel := context.WithCancelCause(tb.Context()) // the driver would fail before a deadline, and hide the cause
	defer cancel(nil)
	defer time.AfterFunc(c.effectiveRealTimeLimit(), func() { cancel(errRealTimeLimit) }).Stop()
	for _, relay := range relays {
		if adminStoreOf(relay).Clock() != mongostore.Clock(c) {
			tb.Fatalf("mongostoretest: the store of the %T uses a different clock: set its Config.Clock to this clock", relay)
		}
	}
	limited := sync.OnceValues(func() ([]limitedQueue, error) { return limitedQueuesOf(ctx, relays) }) // first called after a drain
	var advances, maxAdvances, idleDrains int
	for {
		delivered, err := drainRelays(ctx, relays)
		var queues []limitedQueue
		if err == nil {
			queues, err = limited()
		}
		if err != nil {
			failAndListPendingWork(tb, relays, c.describeRelayError(ctx, err))
		}
		next, pending, err := earliestDueTime(ctx, relays, queues)
		maxAdvances = max(maxAdvances, pending*cmp.Or(c.maxAdvances, maxClockAdvancesPerPendingItem))
		switch {
		case err != nil:
			failAndListPendingWork(tb, relays, c.describeRelayError(ctx, err))
		case delivered > 0 && anyRunCalledGoexit(ctx, relays):
			failAndListPendingWork(tb, relays, "a workflow or step called t.Fatal or runtime.Goexit")
		case next.IsZero(), !end.IsZero() && next.After(end):
			if !end.After(c.Now()) || !slices.ContainsFunc(relays, isFlowEngine) {
				c.advanceTo(end)
				return
			}
			next = end // drain once more at the end, so that an engine deletes the runs that are past its retention
		case delivered == 0 && pendingWorkShowsHandlerGoexit(tb, relays):
			failAndListPendingWork(tb, relays, "a handler called t.Fatal or runtime.Goexit")
		case !next.After(c.Now()) && delivered == 0:
			idleDrains++
			if len(queues) > 0 && idleDrains < maxIdleDrainsWithLimits {
				continue
			}
			failAndListPendingWork(tb, relays, "entries are due, but no relay delivers them")
		case end.IsZero() && advances == maxAdvances:
			failAndListPendingWork(tb, relays, fmt.Sprintf("relays are not idle after %d clock advances (clock at %s); if the work never ends, use RunFor", advances, formatTime(c.Now())))
		}
		c.advanceTo(next)
		advances++
		idleDrains = 0
	}
}

// pendingWorkShowsHandlerGoexit reports whether a delivery failed because its handler called t.Fatal or
// runtime.Goexit. The test must then stop, or the relay would retry the handler for days of simulated time.
func pendingWorkShowsHandlerGoexit(tb testing.TB, relays []Relay) bool {
	tb.Helper()
	return slices.ContainsFunc(describePendingWork(tb, relays), func(line string) bool { return strings.Contains(line, runner.GoexitMessage) })
}

func (c *Clock) effectiveRealTimeLimit() time.Duration {
	if c.realTimeLimit > 0 {
		return c.realTimeLimit
	}
	return defaultRealTimeLimit
}

var errRealTimeLimit = errors.New("the real-time limit has passed")

const stoppedClockAdvice = "a handler or step that waits for simulated time to pass must call Clock.Advance itself"

func (c *Clock) describeRelayError(ctx context.Context, err error) string {
	if errors.Is(context.Cause(ctx), errRealTimeLimit) {
		return fmt.Sprintf("relays are not idle after %v of real time (clock at %s); %s",
			c.effectiveRealTimeLimit(), formatTime(c.Now()), stoppedClockAdvice)
	}
	return "cannot run the relays: " + err.Error()
}

// advanceTo moves the clock forward to t, rounded up to a microsecond, which is the stores' resolution. It
// never moves the clock back.
func (c *Clock) advanceTo(t time.Time) {
	if d := t.Add(time.Microsecond - 1).Truncate(time.Microsecond).Sub(c.Now()); !t.IsZero() && d > 0 {
		c.Advance(d)
	}
}

// drainRelays drains the relays in turn until none has due work. A delivery by one relay can create work for the others, so all the others
// are drained again after it.
func drainRelays(ctx context.Context, relays []Relay) (delivered int, _ error) {
	drained := 0
	for turn := 0; drained < len(relays); turn++ {
		relay := relays[turn%len(relays)]
		if bus, ok := adminStoreOf(relay).(*admin.Deliveries); ok {
			relay = bus
		}
		n, err := relay.Drain(ctx)
		if err != nil {
			return delivered, err
		}
		delivered += n
		drained++
		if n > 0 {
			drained = 1
		}
	}
	return delivered, nil
}

// earliestDueTime returns the earliest time at which any of the relays has work to do, or the zero time if
// nothing is pending. count is the number of pending items: executions with undelivered work for a
// mongostore.Relay, and ready or scheduled deliveries (one per message and handler) for an outbox.Bus. A waiting ticket
// counts too, but has no time of its own.
func earliestDueTime(ctx context.Context, relays []Relay, queues []limitedQueue) (next time.Time, count int, err error) {
	for _, queue := range queues {
		byRun, err := waitingTickets(ctx, queue.runs)
		if err != nil {
			return next, count, err
		}
		for _, tickets := range byRun {
			count += tickets
		}
	}
	for _, store := range adminStoresOf(relays, queues) {
		pending, err := store.Pending(ctx)
		if err != nil {
			return next, count, err
		}
		count += len(pending)
		for _, item := range pending {
			if next.IsZero() || item.Next.Before(next) {
				next = item.Next
			}
		}
	}
	return next, count, nil
}

func failAndListPendingWork(tb testing.TB, relays []Relay, reason string) {
	tb.Helper()
	ctx, cancel := failureContext(tb)
	defer cancel()
	lines := append(describePendingWork(tb, relays), describeLimitTimers(ctx, relays)...)
	tb.Fatalf("mongostoretest: %s\nstill pending:\n  %s", reason, strings.Join(lines, "\n  "))
}

// adminStore lets the test helpers query the stored data of a mongostore.Relay or an outbox.Bus.
type adminStore = admin.Queries

func adminStoreOf(relay Relay) adminStore {
	switch relay := relay.(type) {
	case *mongostore.Relay:
		return admin.ForRelay(relay)
	case *outbox.Bus:
		return admin.ForBus(relay)
	case *flow.Engine:
		return admin.ForStore(relay.Store())
	}
	panic(fmt.Sprintf("mongostoretest: relay must be a *mongostore.Relay, an *outbox.Bus or a *flow.Engine, got %T", relay))
}

// adminStoresOf returns the stores of the relays, and those that hold the limits of the queues.
func adminStoresOf(relays []Relay, queues []limitedQueue) (stores []adminStore) {
	for _, relay := range relays {
		stores = append(stores, adminStoreOf(relay))
	}
	for _, queue := range queues {
		stores = append(stores, queue.limits)
	}
	return stores
}

var defaultStartTime = time.Date(2024, time.January, 1, 0, 0, 0, 0, time.UTC)

// Clock is a fake mongostore.Clock that moves only when it is advanced. The zero value is ready to use and
// starts at 2024-01-01 00:00:00 UTC; [NewClock] starts at another time. A Clock is safe for concurrent use
// and must not be copied.
type Clock struct {
	mu            sync.Mutex
	startTime     time.Time // zero means defaultStartTime
	elapsed       time.Duration
	realTimeLimit time.Duration // zero means defaultRealTimeLimit
	maxAdvances   int           // per pending item; zero means maxClockAdvancesPerPendingItem
}

// NewClock returns a clock that starts at t.
func NewClock(t time.Time) *Clock { return &Clock{startTime: t} }

// Now returns the clock's current time.
func (c *Clock) Now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.nowLocked()
}

// Advance moves the clock by d and returns the new time. A negative d moves the clock back, which simulates a
// clock adjustment.
func (c *Clock) Advance(d time.Duration) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.elapsed += d
	return c.nowLocked()
}

func (c *Clock) nowLocked() time.Time {
	origin := c.startTime
	if origin.IsZero() {
		origin = defaultStartTime
	}
	return origin.Add(c.elapsed)
}
