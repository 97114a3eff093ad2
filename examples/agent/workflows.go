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

// task is the input of the child that writes the draft.
type task struct {
	Request request `json:"request"`
	Notes   string  `json:"notes"`
}

// update is an item of a run's stream: a new stage, or the next piece of the draft.
type update struct {
	Stage     string `json:"stage,omitempty"`
	Question  string `json:"question,omitempty"`
	Text      string `json:"text,omitempty"`
	HasWriter bool   `json:"has_writer,omitempty"` // the stage's child exists, and its stream has the draft
}

type workflows struct {
	call       toolFunc
	researcher *flow.Workflow[request, string]
	writer     *flow.Workflow[task, string]
}

func register(e *flow.Engine, call toolFunc) *flow.Workflow[request, string] {
	w := &workflows{call: call}
	w.researcher = flow.Register(e, "researcher", w.research)
	w.writer = flow.Register(e, "writer", w.write)
	flow.Register(e, "digest", w.digest).Schedule("nightly",
		func(last time.Time) time.Time { return last.Truncate(*day).Add(*day) }, // for a local time, see package flow/cron
		func(at time.Time) time.Time { return at })
	return flow.Register(e, "agent", w.answer)
}

// answer leaves the calls of the model to children, because a run cannot answer a request while it executes a step.
func (w *workflows) answer(c *flow.Context, req request) (string, error) {
	version := flow.Version(c, 2)
	c.ExpectSignals("approval") // the user may decide before the review, while the run waits for a child or a higher budget
	if version < 2 {
		return w.answerWithoutBudget(c, req, version)
	}
	j := &job{c: c, state: state{Budget: initialBudget}}
	notes, err := delegate(j, w.researcher, req, update{Stage: "research", Question: fmt.Sprintf("%.2000s", req.Question)})
	if err != nil {
		return "", err
	}
	draft, err := delegate(j, w.writer, task{req, notes}, update{Stage: "draft", HasWriter: true})
	if err != nil {
		return "", err
	}
	approved, err := j.review()
	if approved {
		err = j.spend(prices["publish"])
	}
	if errors.Is(err, flow.ErrCancelled) {
		return "", err
	}
	tool := "discard" // also after ErrTimeout
	if approved && err == nil {
		tool = "publish"
	}
	j.announce(update{Stage: tool})
	return w.use(c, tool, draft, mustFinish) // no child, so that Terminate ends its retries; the budget no longer matters
}

func (w *workflows) research(c *flow.Context, req request) (string, error) {
	pages, err := w.use(c, "search", req.Question, onlyReads)
	if err != nil {
		return "", err
	}
	return w.use(c, "summarize", pages, usesModel(req, pages))
}

func (w *workflows) write(c *flow.Context, t task) (string, error) {
	return flow.Step(c, "draft", func(ctx context.Context) (string, error) {
		return w.call(ctx, "draft", t.Notes, func(text string) error { return flow.Emit(ctx, update{Text: text}) })
	}, usesModel(t.Request, t.Notes))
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

// usesModel makes each attempt wait for the model, and count its tokens against the rates of its tenant and of the whole service.
func usesModel(req request, prompt string) flow.StepOptions {
	opts := onlyReads
	opts.Ticket = flow.Ticket{Limit: "model", Key: req.Tenant, Priority: req.Priority, Cost: estimateTokens(prompt)}
	return opts
}

// estimateTokens allows four bytes of the prompt per token, and 500 tokens for the reply. A cost is fixed before the call, and
// nothing is refunded, so a real service adds the maximum length that it sets for the reply.
func estimateTokens(prompt string) int { return len(prompt)/4 + 500 }
