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

// Commands records the commands that a client sends, to count round trips or to pass a command to [Explain].
// The zero value is ready to use. It is safe for concurrent use.
//
//	var rec mongotest.Commands
//	client := server.Client(t, options.Client().SetMonitor(rec.Monitor()))
type Commands struct {
	// IncludeNotifier also records commands on the notifier's bell collection. They are omitted by default,
	// because they run in the background and would distort the counts.
	IncludeNotifier bool
	// IncludePauseChecks also records the commands for which proxy.IsPauseCheck is true.
	IncludePauseChecks bool

	mu       sync.Mutex
	list     []Command
	timedOut time.Duration
}

// Command is a recorded command.
type Command struct {
	Name     string
	Database string
	Body     bson.Raw
	// TimeLeft is the time until the context's deadline when the command was sent, or NoDeadline. A slow
	// machine can only lower it, so tests check timeouts with TimeLeft instead of measuring elapsed time.
	TimeLeft time.Duration
}

// NoDeadline is the TimeLeft of a command whose context has no deadline.
const NoDeadline = 365 * 24 * time.Hour

// Monitor returns the command monitor to set in the client's options. It ignores the driver's housekeeping
// commands, such as hello and endSessions.
func (c *Commands) Monitor() *event.CommandMonitor {
	return &event.CommandMonitor{Failed: c.recordFailure, Started: func(ctx context.Context, e *event.CommandStartedEvent) {
		if proxy.IsHousekeeping(e.CommandName) && e.CommandName != "ping" { // only the application sends pings
			return
		}
		if proxy.IsNotifierCommand(e.Command) && !c.IncludeNotifier || proxy.IsPauseCheck(e.Command) && !c.IncludePauseChecks {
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

// Reset discards the recorded commands and timeouts.
func (c *Commands) Reset() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.list = nil
	c.timedOut = 0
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

// NamesWithoutMaxTime returns the names of the recorded commands that have no maxTimeMS, which the driver
// derives from the context's deadline.
func (c *Commands) NamesWithoutMaxTime() []string {
	names := []string{}
	for _, command := range c.Commands() {
		if _, err := command.Body.LookupErr("maxTimeMS"); err != nil {
			names = append(names, command.Name)
		}
	}
	return names
}

// TotalTimeouts returns the sum of the timeouts of the commands that timed out since the last Reset. That is
// how long the client chose to wait, excluding delays caused by a slow machine.
func (c *Commands) TotalTimeouts() time.Duration {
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
