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
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// heartbeatInterval is well below the minute after which many proxies close an idle connection.
const heartbeatInterval = 15 * time.Second

// event is a server-sent event: an item of a stream, or else the run's outcome.
type event struct {
	update
	id      cursor // is zero in the last event
	Attempt int64  `json:"attempt,omitempty"`
	Discard bool   `json:"discard,omitempty"` // the text of Attempt is void, because its step is retried
	Outcome string `json:"outcome,omitempty"` // is set in the last event
	Detail  string `json:"detail,omitempty"`  // the result or the error
}

// cursor has a reader's positions in the streams of a run and of its writer. It is sent as an event's ID, such as "2.17". A browser that
// reconnects sends the last ID, so any process can continue from there.
type cursor struct{ run, writer int64 }

func parseCursor(id string) (cursor, error) {
	first, second, _ := strings.Cut(id, ".")
	run, runErr := strconv.ParseUint(cmp.Or(first, "0"), 10, 63)
	writer, writerErr := strconv.ParseUint(cmp.Or(second, "0"), 10, 63)
	return cursor{int64(run), int64(writer)}, cmp.Or(runErr, writerErr)
}

// serveEvents sends a run's stages and its draft, and then its outcome.
func serveEvents(w http.ResponseWriter, r *http.Request, e *flow.Engine, agent *flow.Workflow[request, string]) {
	ctx := r.Context()
	id := r.PathValue("id")
	at, err := parseCursor(r.Header.Get("Last-Event-ID"))
	if err != nil {
		http.Error(w, "Last-Event-ID must be the ID of an event", http.StatusBadRequest)
		return
	}
	events := make(chan event)
	go func() {
		defer close(events)
		var result string
		err := readStreams(ctx, e, id, at, events)
		if err == nil {
			result, err = agent.Handle(id).Result(ctx)
		}
		sendOutcome(events, result, err)
	}()
	writeEvents(w, events)
}

// readStreams sends the run's items after at. The writer's items follow the item that announces the writer.
func readStreams(ctx context.Context, e *flow.Engine, id string, at cursor, events chan<- event) error {
	for item, err := range e.Stream(ctx, id, max(at.run-1, 0)) { // reads the last item again, which may be that announcement
		ev, err := decodeEvent(item, err)
		if err != nil {
			return err
		}
		// Each stream numbers its own attempts, so the Discard of a repeated announcement could void the writer's text.
		if item.Position > at.run && (!item.Discard || item.Step == "draft") {
			at.run = item.Position
			ev.id = at
			events <- ev
		}
		if !ev.HasWriter {
			continue
		}
		for item, err := range e.Stream(ctx, childID(id, ev.Stage), at.writer) {
			if errors.Is(err, mongostore.ErrNotFound) && at.writer == 0 { // the writer was purged first; a partial draft stays an error
				break
			}
			ev, err := decodeEvent(item, err)
			if err != nil {
				return err
			}
			at.writer = item.Position
			ev.id = at
			events <- ev
		}
	}
	return nil
}

func decodeEvent(item flow.Item, err error) (event, error) {
	ev := event{Attempt: item.Attempt, Discard: item.Discard}
	if err == nil && !item.Discard {
		err = item.Decode(&ev.update)
	}
	return ev, err
}

func sendOutcome(events chan<- event, result string, err error) {
	switch {
	case err == nil:
		events <- event{Outcome: "done", Detail: result}
	case errors.Is(err, flow.ErrTimeout): // also matches ErrCancelled
		events <- event{Outcome: "timed out"}
	case errors.Is(err, flow.ErrCancelled):
		events <- event{Outcome: "cancelled"}
	case errors.As(err, new(*flow.WorkflowError)):
		events <- event{Outcome: "failed", Detail: err.Error()}
	case errors.Is(err, mongostore.ErrNotFound), errors.Is(err, mongostore.ErrInvalid),
		errors.Is(err, mongostore.ErrDamaged), errors.Is(err, flow.ErrItemsExpired):
		events <- event{Outcome: "unreadable", Detail: err.Error()}
	case !errors.Is(err, context.Canceled): // without an outcome, the browser reconnects
		slog.Warn("failed to stream a run", "error", err)
	}
}

// writeEvents returns once events is closed. It ignores errors, because a failed write ends the request's context, and thereby the sender.
func writeEvents(w http.ResponseWriter, events <-chan event) {
	w.Header().Set("Content-Type", "text/event-stream")
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("X-Accel-Buffering", "no") // nginx would otherwise hold the events until its buffer is full
	fmt.Fprint(w, "retry: 500\n")             // milliseconds until the browser reconnects
	heartbeats := time.Tick(heartbeatInterval)
	for {
		_ = http.NewResponseController(w).Flush()
		select {
		case <-heartbeats:
			fmt.Fprint(w, ": heartbeat\n") // a comment, which the browser ignores
		case ev, ok := <-events:
			if !ok {
				return
			}
			if ev.Outcome == "" {
				fmt.Fprintf(w, "id: %d.%d\n", ev.id.run, ev.id.writer)
			}
			data, _ := json.Marshal(ev) // cannot fail; escapes line breaks, which would end the field
			fmt.Fprintf(w, "data: %s\n\n", data)
		}
	}
}
