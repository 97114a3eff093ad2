package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore/flow"
)

// answerWithoutBudget finishes the runs that began with version 0 or 1. A new service needs no such function.
func (w *workflows) answerWithoutBudget(c *flow.Context, req request, version int) (string, error) {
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
	draft, err := w.write(c, task{req, notes})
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
