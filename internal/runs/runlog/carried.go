package runlog

import (
	"context"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// The commit that makes a run DONE may carry the run's last checkpoint, which is then not in the collection. A replay never meets such a
// run. All other readers use this file.

func currentGeneration(id string, run *runformat.GenerationState) GenerationID {
	return GenerationID{Generation: run.Generation, Run: id}
}

// carriedBy returns the checkpoint that the run carries for its current generation, or nil.
func carriedBy(id string, run *runformat.GenerationState) (*Checkpoint, error) {
	if len(run.LastCheckpoint) == 0 {
		return nil, nil
	}
	g := currentGeneration(id, run)
	owner, ok := generationOf(run.LastCheckpoint)
	if ok && owner != g { // a process that does not know the field has kept it in a new generation
		return nil, nil
	}
	return parseCheckpoint(g, run.LastCheckpoint)
}

// Read returns the checkpoints of a run's current generation, oldest first.
func (s *Store) Read(ctx context.Context, id string, run *runformat.GenerationState) ([]*Checkpoint, error) {
	all, err := s.readCollection(ctx, currentGeneration(id, run))
	if err != nil {
		return nil, err
	}
	carried, err := carriedBy(id, run)
	if carried != nil { // after a slow commit, or one with an unknown outcome, it is in both places
		all = append(slices.DeleteFunc(all, func(cp *Checkpoint) bool { return cp.Name == carried.Name }), carried)
		sortOldestFirst(all)
	}
	return all, err
}

// Count returns the number of checkpoints that Read would return. It also counts damaged ones.
func (s *Store) Count(ctx context.Context, id string, run *runformat.GenerationState) (int, error) {
	docs, err := s.findAll(ctx, currentGeneration(id, run).filter(), document.OnlyID)
	carried, _ := carriedBy(id, run)
	isCarried := func(doc bson.Raw) bool { return rawbson.String(doc.Lookup("_id", "name")) == carried.Name }
	if carried != nil && !slices.ContainsFunc(docs, isCarried) {
		return len(docs) + 1, err
	}
	return len(docs), err
}

// KeepCarried inserts the checkpoint that the run carries, if any, before its generation ends.
func (s *Store) KeepCarried(ctx context.Context, id string, run *runformat.GenerationState) error {
	carried, _ := carriedBy(id, run) // a damaged one must not prevent a rerun
	if carried == nil {
		return nil
	}
	_, err := s.Insert(ctx, currentGeneration(id, run), carried)
	return err
}
