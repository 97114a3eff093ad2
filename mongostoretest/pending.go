package mongostoretest

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/outbox"
)

const maxItemsInFailureOutput = 10

// describePendingWork describes the undelivered work of the relays, with the last errors. For a
// mongostore.Relay, it lists executions that have undelivered events, timers or child requests. For an
// outbox.Bus, it lists messages that a handler has yet to process. For a flow.Engine, it lists runs with their
// pending calls, and those that wait for a slot.
func describePendingWork(tb testing.TB, relays []Relay) (lines []string) {
	tb.Helper()
	ctx, cancel := failureContext(tb)
	defer cancel()
	for _, relay := range relays {
		pending, err := adminStoreOf(relay).Pending(ctx)
		if err != nil {
			return append(lines, "cannot read pending entries: "+err.Error())
		}
		for i, o := range pending {
			if i == maxItemsInFailureOutput {
				lines = append(lines, fmt.Sprintf("and %d more", len(pending)-i))
				break
			}
			lines = append(lines, strings.ReplaceAll(formatPendingWork(ctx, relay, o), "\n", "\n  "))
		}
		if engine, ok := relay.(*flow.Engine); ok {
			lines = append(lines, describeRunsThatWaitForSlots(ctx, engine, pending)...)
		}
	}
	return lines
}

// failureContext returns the context for the reads that explain a test's failure. It ignores the cancellation of the test's context,
// because that cancellation may be the cause of the failure.
func failureContext(tb testing.TB) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(tb.Context()), 10*time.Second)
}

func formatPendingWork(ctx context.Context, relay Relay, pending admin.Pending) string {
	if engine, ok := relay.(*flow.Engine); ok {
		isCall := func(call flow.Pending) bool { return call.Name != runformat.DeadlineCall } // a run's deadline explains no failure
		if run, err := engine.Describe(ctx, pending.ID); err == nil && slices.ContainsFunc(run.Pending, isCall) {
			return formatRun(run)
		}
	}
	due := "due at " + formatTime(pending.Next)
	switch store := adminStoreOf(relay).(type) {
	case *admin.Executions:
		if inspection, err := store.Inspect(ctx, pending.ID); err == nil {
			return formatExecution(inspection)
		}
	case *admin.Deliveries:
		for _, status := range []string{"pending", "processing"} {
			page, err := store.List(ctx, outbox.ListOptions{Status: status, Limit: 1000})
			if err != nil {
				break
			}
			for _, d := range page.Items {
				if d.ID == pending.ID {
					return formatDelivery(d) + ", " + due
				}
			}
		}
	}
	return pending.ID + ", " + due
}

func formatDelivery(d outbox.Delivery) string {
	text := fmt.Sprintf("%s %s: %s", d.ID, d.Message.Type, formatValue(d.Message.Payload))
	if d.LastError != "" {
		text += fmt.Sprintf(", tried %s: %s", formatAttemptCount(d.Attempt), joinLines(d.LastError))
	}
	return text
}
