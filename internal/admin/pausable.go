package admin

import (
	"context"
	"errors"
	"slices"

	"github.com/execstore/mongostore/internal/storage/document"
)

// Pause describes a paused workflow or handler.
type Pause = document.DefinitionPause

// Pausable lets the command and the monitor treat the workflows of a queue and the handlers of the outbox alike.
type Pausable struct {
	Noun, Work string // such as "workflow" and "step"

	Names  func(context.Context) ([]string, error) // sorted
	Pauses func(context.Context) ([]Pause, error)
	Pause  func(ctx context.Context, name, reason string) (bool, error)
	Resume func(ctx context.Context, name string) (bool, error)
}

// PausableHandlers returns the handlers of the outbox.
func (d *Deliveries) PausableHandlers() Pausable {
	const maxUnrecordedHandlers = 1000
	names := func(ctx context.Context) ([]string, error) {
		recorded, recordsErr := d.RecordedHandlers(ctx)
		withDeliveries, err := d.Handlers(ctx, "", maxUnrecordedHandlers)
		return slices.Compact(slices.Sorted(slices.Values(append(recorded, withDeliveries...)))), errors.Join(recordsErr, err)
	}
	pauses := func(ctx context.Context) (all []Pause, _ error) {
		stored, err := d.PausedHandlers(ctx)
		for _, p := range stored {
			all = append(all, Pause{Name: p.Name, Reason: p.Reason, Since: p.Since})
		}
		return all, err
	}
	return Pausable{Noun: "handler", Work: "delivery", Names: names, Pauses: pauses, Pause: d.PauseHandler, Resume: d.ResumeHandler}
}
