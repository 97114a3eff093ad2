package runquery

import (
	"context"
	"maps"
	"slices"
)

// ParentsAtRisk returns the sorted IDs of the parents that can fail if the runs with these IDs are stopped: those that are unfinished,
// have not been asked to cancel, and are not among ids. A parent in another queue is not read, and always counts.
func (q *Queue) ParentsAtRisk(ctx context.Context, ids []string) ([]string, error) {
	const batchSize = 1000
	isStopped := setOf(ids)
	local := map[string]bool{}
	foreign := map[string]bool{}
	for batch := range slices.Chunk(ids, batchSize) {
		rows, err := q.Find(ctx, batch)
		if err != nil {
			return nil, err
		}
		for _, r := range rows {
			switch {
			case r.ParentID == "" || r.IsFinished():
			case r.Kind == KindTop:
				foreign[r.ParentID] = true
			case !isStopped[r.ParentID]:
				local[r.ParentID] = true
			}
		}
	}
	atRisk := slices.Collect(maps.Keys(foreign))
	for batch := range slices.Chunk(slices.Collect(maps.Keys(local)), batchSize) {
		parents, err := q.FindTargets(ctx, batch)
		if err != nil {
			return nil, err
		}
		for id, p := range parents {
			if !p.IsFinished() && !p.IsAskedToCancel {
				atRisk = append(atRisk, id)
			}
		}
	}
	slices.Sort(atRisk)
	return atRisk, nil
}

func setOf(ids []string) map[string]bool {
	set := make(map[string]bool, len(ids))
	for _, id := range ids {
		set[id] = true
	}
	return set
}
