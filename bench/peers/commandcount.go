package main

import (
	"context"
	"strings"
	"sync/atomic"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
)

// commandCounter counts the commands of one client, except its polls.
type commandCounter struct{ atomic.Int64 }

func (c *commandCounter) monitor() *event.CommandMonitor {
	return &event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if !isPoll(e.CommandName, e.Command) {
				c.Add(1)
			}
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if e.CommandName == "findAndModify" && e.Reply.Lookup("value").Type == bson.TypeNull {
				c.Add(-1) // a claim that found no work was a poll
			}
		},
	}
}

// isPoll reports whether a command searches for due executions, or sends or awaits a notification.
func isPoll(name string, command bson.Raw) bool {
	collection, _ := command.Lookup(name).StringValueOK()
	isSearch := name == "find" && command.Lookup("filter", "due_at").Type != 0
	return isSearch || name == "getMore" || strings.HasSuffix(collection, "bell")
}
