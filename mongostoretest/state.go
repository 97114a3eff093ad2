package mongostoretest

import (
	"context"

	"github.com/execstore/mongostore"
)

// executionState is the result of [State].
type executionState struct {
	Data     any      `json:"data"`
	Events   []string `json:"events"`
	Children []string `json:"children"`
	Timers   []string `json:"timers"`
}

// State implements Engine.Read for a workflow that is a single execution. It returns the snapshot and the
// pending events, spawns and timers. It omits the version and the timers' fire times, which differ between
// runs, but keeps any timestamps in the snapshot.
func State(ctx context.Context, store *mongostore.Store, id string) (any, error) {
	inspection, err := store.Inspect(ctx, id)
	if err != nil {
		return nil, err
	}
	s := executionState{Data: parseJSON(inspection.Data)}
	if data, ok := s.Data.(map[string]any); ok {
		delete(data, "version")
	}
	for _, e := range inspection.Outbox {
		s.Events = append(s.Events, formatEvent(e))
	}
	for _, e := range inspection.Spawns {
		s.Children = append(s.Children, e.ChildID)
	}
	for _, t := range inspection.Timers {
		s.Timers = append(s.Timers, t.Path)
	}
	return s, nil
}
