package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore/flow"
)

type request struct {
	Question string `json:"question"`
	Tenant   string `json:"tenant,omitempty"`
	Priority int    `json:"priority,omitempty"`
}

// UnmarshalJSON also accepts a bare question, which is the stored input of older runs.
func (r *request) UnmarshalJSON(data []byte) error {
	if json.Unmarshal(data, &r.Question) == nil {
		return nil
	}
	type fields request
	return json.Unmarshal(data, (*fields)(r))
}

// update is an item of a run's stream: a new stage, or the next piece of the draft.
type update struct {
	Stage    string `json:"stage,omitempty"`
	Question string `json:"question,omitempty"`
	Text     string `json:"text,omitempty"`
}

type workflows struct {
	call       toolFunc
	researcher *flow.Workflow[request, string]
}

func register(e *flow.Engine, call toolFunc) *flow.Workflow[request, string] {
	w := &workflows{call: call}
	w.researcher = flow.Register(e, "researcher", w.research)
	flow.Register(e, "digest", w.digest).Schedule("nightly",
		func(last time.Time) time.Time { return last.Truncate(*day).Add(*day) }, // for a local time, see package flow/cron
		func(at time.Time) time.Time { return at })
	return flow.Register(e, "agent", w.answer)
}

func (w *workflows) answer(c *flow.Context, req request) (string, error) {
	version := flow.Version(c, 1)
	announce := func(u update) {
		if version >= 1 { // older runs began without these steps
			// A step that ignores cancellation and has no limit of attempts returns no error.
			_ = flow.Do(c, "announce "+u.Stage, func(ctx context.Context) error { return flow.Emit(ctx, u) }, mustFinish)
		}
	}

	announce(update{Stage: "research", Question: fmt.Sprintf("%.2000s", req.Question)})
	researcher, err := flow.StartChild(c, w.researcher, c.RunID()+"/research", req) // is cancelled with this run
	if err != nil {
		return "", err
	}
	notes, err := researcher.Wait(c)
	if err != nil {
		return "", err
	}

	announce(update{Stage: "draft"})
	draft, err := flow.Step(c, "draft", func(ctx context.Context) (string, error) {
		return w.call(ctx, "draft", notes, func(text string) error { return flow.Emit(ctx, update{Text: text}) })
	}, usesModel(req))
	if err != nil {
		return "", err
	}

	announce(update{Stage: "review"}) // the draft is stored now, so no retry can replace the text that the user approves
	approved, err := flow.WaitForSignal[bool](c, "approval", 48*time.Hour)
	if errors.Is(err, flow.ErrCancelled) {
		return "", err
	}
	tool := "discard" // also after ErrTimeout
	if approved {
		tool = "publish"
	}
	announce(update{Stage: tool})
	return w.use(c, tool, draft, mustFinish)
}

func (w *workflows) research(c *flow.Context, req request) (string, error) {
	pages, err := w.use(c, "search", req.Question, onlyReads)
	if err != nil {
		return "", err
	}
	return w.use(c, "summarize", pages, usesModel(req))
}

func (w *workflows) digest(c *flow.Context, at time.Time) (string, error) {
	return w.use(c, "digest", at.Format(time.RFC3339Nano), flow.StepOptions{Timeout: time.Minute})
}

// use calls a tool in a step, which retries a failed attempt.
func (w *workflows) use(c *flow.Context, tool, in string, opts flow.StepOptions) (string, error) {
	return flow.Step(c, tool, func(ctx context.Context) (string, error) {
		return w.call(ctx, tool, in, func(string) error { return nil })
	}, opts)
}

var (
	// A cancellation or the run's deadline ends the call at once.
	onlyReads = flow.StepOptions{Timeout: time.Minute, Interruptible: true}
	// A failed attempt may have had its effect, so the run must not end as cancelled.
	mustFinish = flow.StepOptions{Timeout: time.Minute, IgnoreCancel: true}
)

func usesModel(req request) flow.StepOptions {
	opts := onlyReads
	opts.Ticket = flow.Ticket{Limit: "model", Key: req.Tenant, Priority: req.Priority}
	return opts
}
