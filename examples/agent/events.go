package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strconv"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// event is the data of a server-sent event: an item of the run's stream, or else the run's outcome.
type event struct {
	update
	Attempt int64  `json:"attempt,omitempty"`
	Discard bool   `json:"discard,omitempty"` // the text of Attempt is void, because its step is retried
	Outcome string `json:"outcome,omitempty"` // is set in the last event
	Detail  string `json:"detail,omitempty"`  // the result or the error
}

// serveEvents sends a run's stream, and then its outcome. An event's ID is its position in the stream. A browser that
// reconnects sends the last ID, so any process can continue from there.
func serveEvents(w http.ResponseWriter, r *http.Request, e *flow.Engine, agent *flow.Workflow[request, string]) {
	ctx, id := r.Context(), r.PathValue("id")
	position, err := strconv.ParseInt(cmp.Or(r.Header.Get("Last-Event-ID"), "0"), 10, 64)
	if err != nil || position < 0 {
		http.Error(w, "Last-Event-ID must be the ID of an event", http.StatusBadRequest)
		return
	}
	w.Header().Set("Content-Type", "text/event-stream")
	w.Header().Set("Cache-Control", "no-store")
	fmt.Fprint(w, "retry: 500\n") // milliseconds until the browser reconnects
	flush(w)
	for item, err := range e.Stream(ctx, id, position) {
		ev := event{Attempt: item.Attempt, Discard: item.Discard}
		if err == nil && !item.Discard {
			err = item.Decode(&ev.update)
		}
		if err != nil {
			sendOutcome(w, "", err)
			return
		}
		fmt.Fprintf(w, "id: %d\n", item.Position)
		send(w, ev)
	}
	result, err := agent.Handle(id).Result(ctx)
	sendOutcome(w, result, err)
}

func sendOutcome(w http.ResponseWriter, result string, err error) {
	switch {
	case err == nil:
		send(w, event{Outcome: "done", Detail: result})
	case errors.Is(err, flow.ErrTimeout): // also matches ErrCancelled
		send(w, event{Outcome: "timed out"})
	case errors.Is(err, flow.ErrCancelled):
		send(w, event{Outcome: "cancelled"})
	case errors.As(err, new(*flow.WorkflowError)):
		send(w, event{Outcome: "failed", Detail: err.Error()})
	case errors.Is(err, mongostore.ErrNotFound), errors.Is(err, mongostore.ErrInvalid),
		errors.Is(err, mongostore.ErrDamaged), errors.Is(err, flow.ErrItemsExpired):
		send(w, event{Outcome: "unreadable", Detail: err.Error()})
	case !errors.Is(err, context.Canceled): // without an outcome, the browser reconnects
		slog.Warn("failed to stream a run", "error", err)
	}
}

func send(w http.ResponseWriter, ev event) {
	data, _ := json.Marshal(ev) // cannot fail; escapes line breaks, which would end the field
	fmt.Fprintf(w, "data: %s\n\n", data)
	flush(w)
}

// flush ignores the error, because a failed write also ends the request's context.
func flush(w http.ResponseWriter) { _ = http.NewResponseController(w).Flush() }
