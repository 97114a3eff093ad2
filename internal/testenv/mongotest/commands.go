package mongotest

import (
	"context"
	"slices"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"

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

	mu   sync.Mutex
	list []Command
}

// Command is one command as it was sent.
type Command struct {
	Name     string
	Database string
	Body     bson.Raw
}

// Monitor returns the monitor to put into the client's options. Commands of
// the driver's own housekeeping (hello, endSessions) are left out.
func (c *Commands) Monitor() *event.CommandMonitor {
	return &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		if proxy.IsHousekeeping(e.CommandName) && e.CommandName != "ping" { // a ping was asked for
			return
		}
		if proxy.OnBell(e.Command) && !c.Bells {
			return
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		c.list = append(c.list, Command{e.CommandName, e.DatabaseName, slices.Clone(e.Command)})
	}}
}

// Reset forgets what was recorded.
func (c *Commands) Reset() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.list = nil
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
