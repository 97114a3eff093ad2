package mongostoretest

import (
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

// RequireStatus ends the test unless an execution has a status.
func RequireStatus(tb testing.TB, store *mongostore.Store, id, status string) {
	tb.Helper()
	if in := inspect(tb, store, id); in.Summary.Status != status {
		tb.Fatalf("mongostoretest: the status of %s is %s, not %s:\n%s", id, statusText(in.Summary.Status), statusText(status), executionText(in))
	}
}

// RequireTimers ends the test unless an execution has timers armed under these paths, in any order, and no
// others.
func RequireTimers(tb testing.TB, store *mongostore.Store, id string, paths ...string) {
	tb.Helper()
	in := inspect(tb, store, id)
	armed := []string{}
	for _, t := range in.Timers {
		armed = append(armed, t.Path)
	}
	slices.Sort(armed)
	if want := slices.Sorted(slices.Values(paths)); !slices.Equal(armed, want) {
		tb.Fatalf("mongostoretest: the timers of %s are %q, not %q:\n%s", id, armed, want, executionText(in))
	}
}

// RequireEmitted ends the test unless an execution has emitted these events, in this order, and no others. An
// event is compared by its JSON; a mongostore.Emit also says for whom it is. Events that were delivered already
// count if the handlers of the relay were wrapped by [Twice]: the store itself forgets them.
func RequireEmitted(tb testing.TB, store *mongostore.Store, id string, events ...any) {
	tb.Helper()
	in := inspect(tb, store, id)
	got := emittedBy(worldOf(admin.ForStore(store).Database().Name()), in)
	for i := range max(len(got), len(events)) {
		if i < len(got) && i < len(events) && isEvent(got[i], events[i]) {
			continue
		}
		tb.Fatalf("mongostoretest: %s has not emitted what it should.\nIt emitted:%s\nand should have:%s", id,
			listed(got, eventText),
			listed(events, wantedText))
	}
}

// emittedBy gives the events that an execution owes, has given up, or that a wrapped handler has had.
func emittedBy(w *world, in *mongostore.Inspection) []mongostore.OutboxEntry {
	all := slices.Clone(in.Outbox)
	for _, dead := range in.Dead {
		if e, is := dead.Entry.(mongostore.OutboxEntry); is {
			all = append(all, e)
		}
	}
	for _, e := range w.delivered.Range {
		if e := e.(mongostore.OutboxEntry); e.ExecutionID == in.Summary.ID {
			all = append(all, e)
		}
	}
	slices.SortStableFunc(all, func(a, b mongostore.OutboxEntry) int { return cmp.Compare(a.Seq, b.Seq) })
	return slices.CompactFunc(all, func(a, b mongostore.OutboxEntry) bool { return a.Seq == b.Seq })
}

// isEvent is whether an entry holds an event. One that another codec than JSON wrote is decoded into the type
// of the event.
func isEvent(e mongostore.OutboxEntry, want any) bool {
	if emit, is := want.(mongostore.Emit); is {
		return e.TargetID == emit.TargetID && isEvent(e, emit.Event)
	}
	if !json.Valid(e.Event) && want != nil {
		got := reflect.New(reflect.TypeOf(want))
		return e.Decode(got.Interface()) == nil && reflect.DeepEqual(got.Elem().Interface(), want)
	}
	return reflect.DeepEqual(ofJSON(e.Event), ofJSON([]byte(jsonOf(want))))
}

func wantedText(want any) string {
	if emit, is := want.(mongostore.Emit); is {
		return wantedText(emit.Event) + target(emit.TargetID)
	}
	return jsonText(ofJSON([]byte(jsonOf(want))))
}

func listed[T any](items []T, text func(T) string) string {
	if len(items) == 0 {
		return " nothing"
	}
	var b strings.Builder
	for _, item := range items {
		fmt.Fprintf(&b, "\n  %s", text(item))
	}
	return b.String()
}

// RequireNothingPending ends the test if something waits for one of the relays, or was given up. A timer waits
// however far ahead it is: where one is meant to stay armed, use [RequireTimers].
func RequireNothingPending(tb testing.TB, relays ...Relay) {
	tb.Helper()
	lines := waiting(tb, relays)
	for _, relay := range relays {
		lines = append(lines, deadOf(tb, backendOf(relay))...)
	}
	if len(lines) > 0 {
		tb.Fatalf("mongostoretest: something is pending:\n  %s", strings.Join(lines, "\n  "))
	}
}

// deadOf tells what was given up.
func deadOf(tb testing.TB, r backend) (lines []string) {
	tb.Helper()
	var err error
	switch store := r.(type) {
	case *admin.Executions:
		var page *mongostore.DeadLetterPage
		if page, err = store.DeadLetters(tb.Context(), mongostore.DeadLetterOptions{}); err == nil {
			for _, dead := range page.Items {
				lines = append(lines, ownerOf(dead.Entry)+" has given up "+deadText(dead))
			}
		}
	case *admin.Deliveries:
		var page *outbox.Page
		if page, err = store.List(tb.Context(), outbox.ListOptions{Status: "dead"}); err == nil {
			for _, d := range page.Items {
				lines = append(lines, "given up: "+deliveryText(d))
			}
		}
	}
	if err != nil {
		tb.Fatalf("mongostoretest: %v", err)
	}
	return lines
}

func inspect(tb testing.TB, store *mongostore.Store, id string) *mongostore.Inspection {
	tb.Helper()
	in, err := store.Inspect(tb.Context(), id)
	if err != nil {
		tb.Fatalf("mongostoretest: %v", err)
	}
	return in
}
