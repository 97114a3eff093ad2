package runlog

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// OrphanCleaner deletes orphans, which are checkpoints and logs to which no run refers any more, for example after the run was deleted. The
// engines that share a queue's store also share its cleaner.
type OrphanCleaner struct {
	checkpoints *Store
	scheduleIDs func(context.Context, []string) ([]string, error)

	mu           sync.Mutex
	oldestFailed time.Time // start of the oldest generation whose deletion has failed; zero if there is none
}

// InstallOrphanCleaner returns the queue's cleaner, and installs it as the purge hook of the queue's store. Purge then also deletes the
// checkpoints of the runs that it deletes, and keeps the runs that scheduleIDs selects.
func InstallOrphanCleaner(s *Store, scheduleIDs func(context.Context, []string) ([]string, error)) *OrphanCleaner {
	return s.support.InstallPurgeHook(&OrphanCleaner{checkpoints: s, scheduleIDs: scheduleIDs}).(*OrphanCleaner)
}

// SelectKept implements hook.PurgeHook. It keeps the runs that hold the state of schedules. If Purge deleted the finished run of a stopped
// schedule, the next engine to start would create the schedule again.
func (c *OrphanCleaner) SelectKept(ctx context.Context, ids []string) ([]string, error) {
	return c.scheduleIDs(ctx, ids)
}

// BeforePurge implements hook.PurgeHook.
func (c *OrphanCleaner) BeforePurge(ctx context.Context, ids []string) (after func(context.Context) error, err error) {
	stored, err := c.readGenerations(ctx, ids)
	if err != nil {
		return nil, err
	}
	var sets []documentSet
	for id, run := range stored {
		sets = append(sets, slices.Concat(documentSets(id, run), orphanSets(id, run))...)
	}
	return func(ctx context.Context) error { _, err := c.deleteIfOrphaned(ctx, sets); return err }, nil
}

// documentSets returns the documents to which a run refers: its log, its current generation, and the ended generations that it keeps.
// It leaves out a generation whose ObjectID is zero.
func documentSets(id string, run *runformat.State) (sets []documentSet) {
	for _, generation := range run.KeptGenerations() {
		if !generation.IsZero() {
			sets = append(sets, GenerationID{generation, id})
		}
	}
	if run.Stream.Exists() {
		sets = append(sets, logID{run.Stream.Origin, id})
	}
	return sets
}

// orphanSets returns the checkpoints and the log of each generation in run.Orphans. It includes logs because Erase adds the origin of the
// run's log to that list. It leaves out the run's current log, which the run keeps using after it has dropped the generation that created
// the log.
func orphanSets(id string, run *runformat.State) (sets []documentSet) {
	for _, orphan := range run.Orphans {
		sets = append(sets, GenerationID{orphan, id})
		if orphan != run.Stream.Origin {
			sets = append(sets, logID{orphan, id})
		}
	}
	return sets
}

// readGenerations reads the runs with the given IDs, and returns those that exist. It fills in only the fields that refer to generations.
//
// To avoid transferring whole snapshots, the server searches their JSON text for the first member named "generation". The run's own member
// must therefore precede its labels and its parent link. Otherwise the search could find a member of that name in one of those.
func (c *OrphanCleaner) readGenerations(ctx context.Context, ids []string) (map[string]*runformat.State, error) {
	query := document.SnapshotStringQuery(ids, "generation", objectIDTextSize)
	query.Fields = append(query.Fields.(bson.D), originField, endedPeriodsField, orphansField)
	docs, err := c.checkpoints.support.FindAsLoad(ctx, query, true) // if a stale read missed a run, its checkpoints would be deleted
	if err != nil {
		return nil, fmt.Errorf("flow: read the generations of runs: %w", err)
	}
	runs := make(map[string]*runformat.State, len(docs))
	for _, doc := range docs {
		run := new(runformat.State)
		run.Generation = objectIDIn(doc, "member")
		run.Stream.Origin = originOf(doc)
		_ = json.Unmarshal([]byte(rawbson.String(doc.Lookup(endedPeriodsField.Key))), &run.EndedPeriods) // confirmOrphan detects damage
		_ = json.Unmarshal([]byte(rawbson.String(doc.Lookup(orphansField.Key))), &run.Orphans)
		runs[rawbson.String(doc.Lookup("_id"))] = run
	}
	return runs, nil
}

// deleteIfOrphaned deletes each set to which its run no longer refers, and returns the other sets. It deletes no set of a run that is
// damaged or cannot be read.
func (c *OrphanCleaner) deleteIfOrphaned(ctx context.Context, sets []documentSet) (kept []documentSet, err error) {
	if len(sets) == 0 {
		return nil, nil
	}
	orphans, kept, err := c.selectOrphans(ctx, sets)
	if err != nil {
		c.noteFailure(sets)
		return nil, err
	}
	return kept, c.Delete(ctx, orphans...)
}

func (c *OrphanCleaner) selectOrphans(ctx context.Context, sets []documentSet) (orphans, kept []documentSet, err error) {
	ids := make([]string, len(sets))
	for i, set := range sets {
		ids[i] = set.owner().Run
	}
	stored, err := c.readGenerations(ctx, ids)
	if err != nil {
		return nil, nil, err
	}
	isOrphan := make([]bool, len(sets))
	errs := make([]error, len(sets))
	wait.RunConcurrently(len(sets), func(i int) {
		switch run, exists := stored[ids[i]]; {
		case !exists:
			isOrphan[i] = true
		case !slices.Contains(documentSets(ids[i], run), sets[i]):
			isOrphan[i], errs[i] = c.confirmOrphan(ctx, sets[i])
		}
	})
	for i, set := range sets {
		if isOrphan[i] {
			orphans = append(orphans, set)
		} else {
			kept = append(kept, set)
		}
	}
	return orphans, kept, cmp.Or(errs...)
}

// confirmOrphan decodes the whole run to confirm that it does not refer to set. The text search of readGenerations can misread a damaged
// snapshot, and deleting on that basis would destroy the checkpoints of a run that an operator can still repair.
func (c *OrphanCleaner) confirmOrphan(ctx context.Context, set documentSet) (bool, error) {
	var r storedRun
	switch err := c.checkpoints.runs.Load(ctx, set.owner().Run, &r); {
	case errors.Is(err, mongostore.ErrNotFound):
		return true, nil
	case errors.Is(err, mongostore.ErrDamaged), errors.Is(err, mongostore.ErrInvalid):
		return false, nil
	case err != nil:
		return false, err
	}
	own := documentSets(r.ID, &r.State)
	return !r.Generation.IsZero() && r.Generation != set.owner().Generation && !slices.Contains(own, set), nil
}

// maxGenerationsPerDelete keeps a delete within Config.OpTimeout, although a generation may have thousands of checkpoints.
const maxGenerationsPerDelete = 100

// Delete removes the given orphans without checking that they are orphans. If it fails, the next OrphanScanner.Scan covers them again.
func (c *OrphanCleaner) Delete(ctx context.Context, orphans ...documentSet) error {
	for sets := range slices.Chunk(orphans, maxGenerationsPerDelete) {
		filters := make([]bson.D, len(sets))
		for i, set := range sets {
			filters[i] = set.filterAll()
		}
		if err := c.checkpoints.deleteMatching(ctx, filters...); err != nil {
			c.noteFailure(orphans)
			return err
		}
	}
	return nil
}

// DeleteOrphans removes the documents of the generations that the run has dropped.
func (c *OrphanCleaner) DeleteOrphans(ctx context.Context, id string, run *runformat.State) error {
	return c.Delete(ctx, orphanSets(id, run)...)
}

// DeleteRun removes the checkpoints, the log and the orphans of a run.
//
// The caller must first delete the run, or give it an empty generation as Erase does. An engine that reads the checkpoints checks
// afterwards that the run still exists, and so notices the deletion. If the checkpoints were deleted first, the engine could find the run
// without them, and repeat its steps.
func (c *OrphanCleaner) DeleteRun(ctx context.Context, id string, run *runformat.State) error {
	return c.Delete(ctx, slices.Concat(documentSets(id, run), orphanSets(id, run))...)
}

func (c *OrphanCleaner) noteFailure(sets []documentSet) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, set := range sets {
		if began := set.owner().Generation.Timestamp(); c.oldestFailed.IsZero() || began.Before(c.oldestFailed) {
			c.oldestFailed = began
		}
	}
}

// lowerMark returns the time from which a scan must begin. That is mark, unless the deletion of an older generation has failed since the
// last call. lowerMark then returns the start of the oldest such generation.
func (c *OrphanCleaner) lowerMark(mark time.Time) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.oldestFailed.IsZero() && c.oldestFailed.Before(mark) {
		mark = c.oldestFailed
	}
	c.oldestFailed = time.Time{}
	return mark
}
