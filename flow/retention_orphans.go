package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/wait"
)

// orphanCleaner deletes orphans: the checkpoints of generations that no run has. The engines that share a queue's
// store also share its cleaner.
type orphanCleaner struct {
	runs        *mongostore.Store
	checkpoints *checkpointStore

	mu           sync.Mutex
	oldestFailed time.Time // start of the oldest generation whose deletion has failed; zero if there is none
}

// installOrphanCleaner makes Purge on the queue's store delete the checkpoints of the runs that it deletes.
func installOrphanCleaner(q *queue) *orphanCleaner {
	return supportOf(q.runs).InstallPurgeHook(&orphanCleaner{runs: q.runs, checkpoints: q.checkpoints}).(*orphanCleaner)
}

// BeforePurge implements hook.PurgeHook.
func (c *orphanCleaner) BeforePurge(ctx context.Context, ids []string) (after func(context.Context) error, err error) {
	stored, err := c.readGenerations(ctx, ids)
	if err != nil {
		return nil, err
	}
	var generations []generationID
	for _, id := range ids {
		if generation := stored[id]; !generation.IsZero() {
			generations = append(generations, generationID{generation, id})
		}
	}
	return func(ctx context.Context) error { return c.deleteIfOrphaned(ctx, generations) }, nil
}

// readGenerations returns the generation of each run that exists, or zero if it finds none. To avoid transferring snapshots,
// the server searches their text for the first "generation". That field must precede the run's labels and its parent link.
func (c *orphanCleaner) readGenerations(ctx context.Context, ids []string) (map[string]bson.ObjectID, error) {
	texts, err := supportOf(c.runs).ReadSnapshotStrings(ctx, ids, "generation", len(bson.NilObjectID.Hex()))
	if err != nil {
		return nil, fmt.Errorf("flow: read the generations of runs: %w", err)
	}
	generations := make(map[string]bson.ObjectID, len(texts))
	for id, text := range texts {
		generations[id], _ = bson.ObjectIDFromHex(text)
	}
	return generations, nil
}

// deleteIfOrphaned deletes each of the generations that no run has. A run that cannot be read keeps its checkpoints.
func (c *orphanCleaner) deleteIfOrphaned(ctx context.Context, generations []generationID) error {
	if len(generations) == 0 {
		return nil
	}
	orphans, err := c.selectOrphans(ctx, generations)
	if err != nil {
		c.noteFailure(generations)
		return err
	}
	return c.delete(ctx, orphans...)
}

func (c *orphanCleaner) selectOrphans(ctx context.Context, generations []generationID) (orphans []generationID, err error) {
	ids := make([]string, len(generations))
	for i, g := range generations {
		ids[i] = g.run
	}
	stored, err := c.readGenerations(ctx, ids)
	if err != nil {
		return nil, err
	}
	isOrphan, errs := make([]bool, len(generations)), make([]error, len(generations))
	wait.RunConcurrently(len(generations), func(i int) {
		switch generation, exists := stored[generations[i].run]; {
		case !exists:
			isOrphan[i] = true
		case generation != generations[i].generation:
			isOrphan[i], errs[i] = c.confirmOrphan(ctx, generations[i])
		}
	})
	for i, g := range generations {
		if isOrphan[i] {
			orphans = append(orphans, g)
		}
	}
	return orphans, cmp.Or(errs...)
}

// confirmOrphan loads g's run, because the text search of readGenerations can be wrong about a damaged snapshot.
func (c *orphanCleaner) confirmOrphan(ctx context.Context, g generationID) (bool, error) {
	var r run
	switch err := c.runs.Load(ctx, g.run, &r); {
	case errors.Is(err, mongostore.ErrNotFound):
		return true, nil
	case errors.Is(err, mongostore.ErrDamaged), errors.Is(err, mongostore.ErrInvalid):
		return false, nil
	case err != nil:
		return false, err
	}
	return !r.Generation.IsZero() && r.Generation != g.generation, nil
}

// maxGenerationsPerDelete keeps a delete within Config.OpTimeout, although a generation may have thousands of checkpoints.
const maxGenerationsPerDelete = 100

// delete removes the checkpoints of generations that no run has any more. If that fails, the next scan covers them.
func (c *orphanCleaner) delete(ctx context.Context, orphans ...generationID) error {
	for chunk := range slices.Chunk(orphans, maxGenerationsPerDelete) {
		if err := c.checkpoints.delete(ctx, chunk...); err != nil {
			c.noteFailure(orphans)
			return err
		}
	}
	return nil
}

func (c *orphanCleaner) noteFailure(generations []generationID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, g := range generations {
		if began := g.generation.Timestamp(); c.oldestFailed.IsZero() || began.Before(c.oldestFailed) {
			c.oldestFailed = began
		}
	}
}

// lowerMark returns the scan's low-water mark, lowered to cover the generations whose deletion has failed since the last call.
func (c *orphanCleaner) lowerMark(mark time.Time) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.oldestFailed.IsZero() && c.oldestFailed.Before(mark) {
		mark = c.oldestFailed
	}
	c.oldestFailed = time.Time{}
	return mark
}
