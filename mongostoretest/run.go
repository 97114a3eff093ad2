package mongostoretest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runner"
)

// Relay is a *mongostore.Relay or an *outbox.Bus.
type Relay interface {
	Drain(ctx context.Context) (int, error)
}

const (
	mostMoves = 200              // of the clock, for each that owes something at a time
	patience  = 30 * time.Second // of a real clock, for one run
)

// RunFor lets so much time pass: the relays deliver what is due, and the clock moves on to the next timer, retry
// or end of a lease, until it has moved by d. Two days take milliseconds. The clock must be the one in the
// Config of the stores. Relays that pass events to each other are given together.
//
// The test ends, and shows what still waits, when deliveries do not end or are due and not made.
func (c *Clock) RunFor(tb testing.TB, d time.Duration, relays ...Relay) {
	tb.Helper()
	c.run(tb, c.Now().Add(d), relays)
}

// RunUntilIdle is [Clock.RunFor] until nothing is owed, however late that is. The test ends when the clock has
// moved 200 times for each execution that owes something, and there still is some, such as one that arms a
// timer each time that it fires.
func (c *Clock) RunUntilIdle(tb testing.TB, relays ...Relay) {
	tb.Helper()
	c.run(tb, time.Time{}, relays)
}

// run goes on until a time; zero: until nothing is owed.
func (c *Clock) run(tb testing.TB, end time.Time, relays []Relay) {
	tb.Helper()
	ctx, cancel := context.WithTimeout(tb.Context(), c.patience())
	defer cancel()
	for _, relay := range relays {
		if backendOf(relay).Clock() != mongostore.Clock(c) {
			tb.Fatalf("mongostoretest: the store of this %T goes by another clock: put this one into its Config.Clock", relay)
		}
	}
	most := 0
	for moves := 0; ; moves++ {
		delivered, err := drain(ctx, relays)
		if err != nil {
			fail(tb, relays, c.whyNot(ctx, err))
		}
		next, owing, err := nextOf(ctx, relays)
		most = max(most, owing*mostMoves)
		switch {
		case err != nil:
			fail(tb, relays, c.whyNot(ctx, err))
		case next.IsZero(), !end.IsZero() && next.After(end):
			c.moveTo(end)
			return
		case delivered == 0 && handlerExited(tb, relays):
			fail(tb, relays, "a handler has ended the test, by t.Fatal or the like")
		case !next.After(c.Now()) && delivered == 0:
			fail(tb, relays, "something is due, and no relay delivers it")
		case end.IsZero() && moves == most:
			fail(tb, relays, fmt.Sprintf("there is no end: the clock has moved %d times, to %s", moves, timeText(c.Now())))
		}
		c.moveTo(next)
	}
}

// handlerExited is whether something waits because its handler ended its goroutine, as t.Fatal does. The relay would
// call it again for days.
func handlerExited(tb testing.TB, relays []Relay) bool {
	tb.Helper()
	return slices.ContainsFunc(waiting(tb, relays), func(line string) bool { return strings.Contains(line, runner.Exited) })
}

// patience is how long a run may take.
func (c *Clock) patience() time.Duration {
	if c.hurry > 0 {
		return c.hurry
	}
	return patience
}

func (c *Clock) whyNot(ctx context.Context, err error) string {
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return fmt.Sprintf("there is no end: after %v, with the clock at %s, there still is something to deliver", c.patience(), timeText(c.Now()))
	}
	return "the relays failed: " + err.Error()
}

// moveTo moves the clock on, never back, to a whole microsecond: stores keep no finer time.
func (c *Clock) moveTo(t time.Time) {
	if d := t.Add(time.Microsecond - 1).Truncate(time.Microsecond).Sub(c.Now()); !t.IsZero() && d > 0 {
		c.Advance(d)
	}
}

// drain lets all relays deliver until none has anything to do.
func drain(ctx context.Context, relays []Relay) (delivered int, err error) {
	for {
		round := 0
		for _, relay := range relays {
			if bus, is := backendOf(relay).(*admin.Deliveries); is {
				relay = bus
			}
			n, err := relay.Drain(ctx)
			if err != nil {
				return delivered, err
			}
			round += n
		}
		if delivered += round; round == 0 {
			return delivered, nil
		}
	}
}

// nextOf is when a relay has something to do next, and for how many; zero: never.
func nextOf(ctx context.Context, relays []Relay) (next time.Time, all int, err error) {
	for _, relay := range relays {
		owing, err := backendOf(relay).Owing(ctx)
		if err != nil {
			return next, all, err
		}
		all += len(owing)
		if len(owing) > 0 && (next.IsZero() || owing[0].Next.Before(next)) {
			next = owing[0].Next
		}
	}
	return next, all, nil
}

func fail(tb testing.TB, relays []Relay, why string) {
	tb.Helper()
	tb.Fatalf("mongostoretest: %s\nStill waiting:\n  %s", why, strings.Join(waiting(tb, relays), "\n  "))
}
