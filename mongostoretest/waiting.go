package mongostoretest

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

const mostShown = 10

// waiting tells, a line or more each, what relays have to do, and why it is not done.
func waiting(tb testing.TB, relays []Relay) (lines []string) {
	tb.Helper()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(tb.Context()), 10*time.Second)
	defer cancel()
	for _, relay := range relays {
		backend := backendOf(relay)
		owing, err := backend.Owing(ctx)
		if err != nil {
			return append(lines, "it cannot be read: "+err.Error())
		}
		for i, o := range owing {
			if i == mostShown {
				lines = append(lines, fmt.Sprintf("and %d more", len(owing)-i))
				break
			}
			lines = append(lines, strings.ReplaceAll(owingText(ctx, backend, o), "\n", "\n  "))
		}
	}
	return lines
}

func owingText(ctx context.Context, r backend, o admin.Pending) string {
	due := "due at " + timeText(o.Next)
	switch store := r.(type) {
	case *admin.Executions:
		if in, err := store.Inspect(ctx, o.ID); err == nil {
			return executionText(in)
		}
	case *admin.Deliveries:
		for _, status := range []string{"pending", "processing"} {
			page, err := store.List(ctx, outbox.ListOptions{Status: status, Limit: 1000})
			if err != nil {
				break
			}
			for _, d := range page.Items {
				if d.ID == o.ID {
					return deliveryText(d) + ", " + due
				}
			}
		}
	}
	return o.ID + ", " + due
}

func deliveryText(d outbox.Delivery) string {
	text := fmt.Sprintf("%s %s: %s", d.ID, d.Message.Type, jsonText(d.Message.Payload))
	if d.LastError != "" {
		text += fmt.Sprintf(", tried %s: %s", times(d.Attempt), inLine(d.LastError))
	}
	return text
}
