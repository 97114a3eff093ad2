package main

import (
	"cmp"
	"context"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

//go:embed page
var page embed.FS

// newAPI returns the HTTP front. All requests are idempotent, and any process can answer them.
// A real service also checks that the run belongs to the caller.
func newAPI(e *flow.Engine, agent *flow.Workflow[request, string]) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Security-Policy", "default-src 'self'; img-src data:; frame-ancestors 'none'")
		http.ServeFileFS(w, r, page, "page/index.html")
	})
	mux.Handle("GET /page/{file}", http.FileServerFS(page))
	mux.HandleFunc("GET /runs/{id}/events", func(w http.ResponseWriter, r *http.Request) { serveEvents(w, r, e, agent) })
	mux.HandleFunc("GET /runs/{id}", func(w http.ResponseWriter, r *http.Request) { serveState(w, r, e) })
	mux.HandleFunc("PUT /runs/{id}/budget", func(w http.ResponseWriter, r *http.Request) { reply(w, "ok", askForBudget(r, e)) })
	mux.HandleFunc("PUT /runs/{id}", func(w http.ResponseWriter, r *http.Request) {
		var result string
		run, err := start(r, agent)
		if err == nil {
			result, err = run.Result(r.Context())
		}
		reply(w, result, err)
	})
	mux.HandleFunc("PUT /runs/{id}/start", func(w http.ResponseWriter, r *http.Request) {
		_, err := start(r, agent)
		reply(w, "ok", err)
	})
	for verb, approved := range map[string]bool{"approve": true, "reject": false} {
		mux.HandleFunc("PUT /runs/{id}/"+verb, func(w http.ResponseWriter, r *http.Request) {
			reply(w, "ok", e.Signal(r.Context(), r.PathValue("id"), "approval", approved, verb))
		})
	}
	mux.HandleFunc("PUT /runs/{id}/cancel", func(w http.ResponseWriter, r *http.Request) {
		reply(w, "ok", e.Cancel(r.Context(), r.PathValue("id")))
	})
	return http.NewCrossOriginProtection().Handler(mux)
}

func start(r *http.Request, agent *flow.Workflow[request, string]) (*flow.Handle[string], error) {
	timeout, err := time.ParseDuration(cmp.Or(r.FormValue("timeout"), "0"))
	if err != nil {
		return nil, fmt.Errorf("%w: timeout must be a duration such as 10m", mongostore.ErrInvalid)
	}
	opts := flow.StartOptions{Timeout: timeout}
	// A real service takes the tenant and its plan from the caller's credentials.
	req := request{Question: r.FormValue("question"), Tenant: r.FormValue("tenant")}
	if r.FormValue("paying") == "true" {
		req.Priority = 1
	}
	if req.Tenant != "" {
		opts.Ticket = flow.Ticket{Limit: "tenants", Key: req.Tenant}
	}
	return agent.Start(r.Context(), r.PathValue("id"), req, opts)
}

func serveState(w http.ResponseWriter, r *http.Request, e *flow.Engine) {
	var current *state // stays nil until the run has begun
	status, err := e.State(r.Context(), r.PathValue("id"), &current)
	if err != nil {
		reply(w, "", err)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	_ = json.NewEncoder(w).Encode(map[string]any{"status": status, "state": current}) // fails only if the client has disconnected
}

var errBudgetTooLow = errors.New("the run has already spent more than that")

// askForBudget returns nil if the run has accepted the budget. The client chooses a key for each change, and repeats it in a retry.
func askForBudget(r *http.Request, e *flow.Engine) error {
	credits, err := strconv.Atoi(r.FormValue("credits"))
	if err != nil || credits < 0 || r.FormValue("key") == "" {
		return fmt.Errorf("%w: pass credits, such as 50, and a unique key", mongostore.ErrInvalid)
	}
	ctx, cancel := context.WithTimeout(r.Context(), 10*time.Second) // a paused or queued run answers only once it executes
	defer cancel()
	var accepted bool
	err = e.Ask(ctx, r.PathValue("id"), "budget", credits, r.FormValue("key"), &accepted)
	if err != nil || accepted {
		return err
	}
	return errBudgetTooLow
}

func reply(w http.ResponseWriter, text string, err error) {
	switch {
	case errors.Is(err, mongostore.ErrInvalid), errors.Is(err, mongostore.ErrNotFound), errors.Is(err, flow.ErrFinished):
		http.Error(w, err.Error(), http.StatusBadRequest)
	case errors.Is(err, flow.ErrCancelled), errors.Is(err, mongostore.ErrExists): // a client would retry after a 500
		http.Error(w, err.Error(), http.StatusConflict)
	case errors.Is(err, errBudgetTooLow):
		http.Error(w, err.Error(), http.StatusUnprocessableEntity)
	case errors.Is(err, flow.ErrNoReply):
		http.Error(w, "the reply is no longer available; read the run's state", http.StatusGone)
	case errors.Is(err, flow.ErrTooManySignals):
		http.Error(w, err.Error(), http.StatusTooManyRequests)
	case errors.Is(err, context.DeadlineExceeded):
		http.Error(w, "the request may still take effect; repeat it to get the answer", http.StatusGatewayTimeout)
	case err != nil:
		http.Error(w, err.Error(), http.StatusInternalServerError)
	default:
		w.Header().Set("Content-Type", "text/plain; charset=utf-8") // even if the model's text looks like HTML
		fmt.Fprintln(w, text)
	}
}
