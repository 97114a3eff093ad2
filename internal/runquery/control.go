package runquery

import (
	"context"
	"errors"

	"github.com/execstore/mongostore/internal/admin/hook"
	"github.com/execstore/mongostore/internal/runformat"
)

// ErrFinished is the value of flow.ErrFinished. It is defined here because this package cannot import flow.
var ErrFinished = errors.New("flow: run has finished")

// Control holds the operations of a flow.Engine that the command and the monitor need, most of which are not in its public API.
type Control interface {
	// CancelIf is like flow.Engine.Cancel, but changes nothing if check returns an error. check receives the state that the
	// cancellation would replace, and is called again after a conflicting commit.
	CancelIf(ctx context.Context, id string, check func(workflow, status string, state *runformat.State) error) error
	// Resume calls flow.Engine.Resume.
	Resume(ctx context.Context, id string) error
	// RetryNow ends the backoffs of a run and commits it. Returns flow.ErrFinished if the run has finished.
	RetryNow(ctx context.Context, id string) error
	// CheckSnapshot returns ErrDamaged if an engine cannot decode a run's snapshot.
	CheckSnapshot(id string, snapshot []byte) error
}

// ControlOf returns the Control of a *flow.Engine, and panics for any other type. It is generic because importing flow would be a cycle.
func ControlOf[Engine any](engine *Engine) Control {
	return hook.Lookup[Engine, Engine, Control]().OfStore(engine)
}
