package flow

import (
	"context"

	"github.com/execstore/mongostore/internal/admin/hook"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runquery"
)

func init() {
	hook.Register(hook.Provider[Engine, Engine, runquery.CancelIf]{OfStore: func(e *Engine) runquery.CancelIf { return e.cancelIf }})
	hook.Register(hook.Provider[Engine, Engine, runquery.RetryNow]{OfStore: func(e *Engine) runquery.RetryNow { return e.retryNow }})
	hook.Register(hook.Provider[Engine, Engine, runquery.CheckSnapshot]{
		OfStore: func(*Engine) runquery.CheckSnapshot { return checkSnapshot },
	})
}

func checkSnapshot(id string, snapshot []byte) error {
	_, err := decodeRun(id, snapshot)
	return err
}

// cancelIf implements runquery.CancelIf. After a separate check, Cancel could reach a new run with the same ID.
func (e *Engine) cancelIf(ctx context.Context, id string, check func(string, string, *runformat.State) error) error {
	ctx, err := checkIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	return e.cancel(ctx, e.queue, id, func(r *run) error {
		if err := check(r.DefinitionID, r.Status, &r.State); err != nil || !runformat.IsFinished(r.Status) {
			return err
		}
		return r.finishedError()
	})
}
