package mongotest

import (
	"context"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// Commands records the commands that a client sends, to count round trips and
// to hand a captured one to [Explain]. The zero value is ready; safe for
// concurrent use.
//
//	var rec mongotest.Commands
//	client := server.Client(t, options.Client().SetMonitor(rec.Monitor()))
type Commands struct {
	// Bells records the commands on collections named bell too. They come by themselves, beside
	// the calls that are counted, and else are left out.
	Bells bool

	mu       sync.Mutex
	list     []Command
	timedOut time.Duration
}

// Command is one command as it was sent.
type Command struct {
	Name     string
	Database string
	Body     bson.Raw
	// TimeLeft is the time to the deadline of its context when it was sent; NoDeadline if there was none.
	// A slow machine only lowers it, so tests check timeouts with it and not with a stopwatch.
	TimeLeft time.Duration
}

// NoDeadline is the TimeLeft of a command that may take for ever.
const NoDeadline = 365 * 24 * time.Hour

// Monitor returns the monitor to put into the client's options. Commands of
// the driver's own housekeeping (hello, endSessions) are left out.
func (c *Commands) Monitor() *event.CommandMonitor {
	return &event.CommandMonitor{Failed: c.recordFailure, Started: func(ctx context.Context, e *event.CommandStartedEvent) {
		if proxy.IsHousekeeping(e.CommandName) && e.CommandName != "ping" { // a ping was asked for
			return
		}
		if proxy.OnBell(e.Command) && !c.Bells {
			return
		}
		left := NoDeadline
		if deadline, limited := ctx.Deadline(); limited {
			left = time.Until(deadline)
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		c.list = append(c.list, Command{e.CommandName, e.DatabaseName, slices.Clone(e.Command), left})
	}}
}

// Reset forgets what was recorded.
func (c *Commands) Reset() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.list, c.timedOut = nil, 0
}

// Commands returns the recorded commands in the order they were sent.
func (c *Commands) Commands() []Command {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.list)
}

// Names returns the names of the recorded commands in the order they were
// sent.
func (c *Commands) Names() []string {
	names := []string{}
	for _, command := range c.Commands() {
		names = append(names, command.Name)
	}
	return names
}

// Unlimited returns the names of the recorded commands that the server may take any time
// for: the driver gives it the deadline of ctx, where there is one.
func (c *Commands) Unlimited() []string {
	names := []string{}
	for _, command := range c.Commands() {
		if _, err := command.Body.LookupErr("maxTimeMS"); err != nil {
			names = append(names, command.Name)
		}
	}
	return names
}

// TimedOut adds up the timeouts of the commands that have run into them since the last Reset. That is
// how long the client chose to wait, without the delays of the machine.
func (c *Commands) TimedOut() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.timedOut
}

func (c *Commands) recordFailure(ctx context.Context, e *event.CommandFailedEvent) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if deadline, limited := ctx.Deadline(); limited && mongo.IsTimeout(e.Failure) {
		c.timedOut += max(0, e.Duration+time.Until(deadline))
	}
}
