package mongostore

import (
	"context"
	"crypto/rand"
	"errors"
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// This file pauses and resumes all runs of a workflow, for package flow. The engine checks the pause before each step, and claims park the
// runs that become due; see document.Park.
//
// A claim reads the run, then confirms the pause, and then parks the run if its due_at is unchanged. A resume marks the pause as ending,
// then changes the due_at of all due runs, and then unparks. So a claim that has confirmed the pause either parks the run before the resume
// unparks, or not at all, unless another write has restored the old due_at meanwhile.

// PauseDefinition stores a pause, and reports false if the workflow has one already.
func (f flowSupport) PauseDefinition(ctx context.Context, name, reason string) (bool, error) {
	now, err := f.validatedNowSeconds()
	if err != nil {
		return false, err
	}
	pause := document.DefinitionPause{ID: rand.Text(), Name: name, Reason: reason, Since: document.Time(now)}
	stored, err := f.updatePauses(ctx, document.ByID(document.PausesID), document.AddPause(pause), true)
	isOurs := slices.ContainsFunc(stored, func(p document.DefinitionPause) bool { return p.ID == pause.ID })
	return isOurs, wrapDriverError("pause the workflow", "", err)
}

// ResumeDefinition ends a pause, and reports whether there was one.
func (f flowSupport) ResumeDefinition(ctx context.Context, name string) (bool, error) {
	now, err := f.validatedNowSeconds()
	if err != nil {
		return false, err
	}
	wasPaused, err := f.resumeDefinition(ctx, name, now)
	return wasPaused, wrapDriverError("resume the workflow", "", err)
}

func (s *Store) resumeDefinition(ctx context.Context, name string, now float64) (bool, error) {
	filter, update := document.MarkPauseAsEnding(name)
	stored, err := s.updatePauses(ctx, filter, update, false)
	i := slices.IndexFunc(stored, func(p document.DefinitionPause) bool { return p.Name == name })
	if i < 0 {
		return false, err
	}
	for _, sweep := range []document.RunSweep{document.Fence(name, now), document.Unpark(name, now)} {
		if err := s.sweepRuns(ctx, sweep); err != nil {
			return false, err
		}
	}
	_, err = s.updatePauses(ctx, document.ByID(document.PausesID), document.RemovePause(stored[i].ID), false)
	return err == nil, err
}

// updatePauses updates the list of pauses and returns it, or nil if the filter matches nothing.
func (s *Store) updatePauses(ctx context.Context, filter bson.D, update any, isUpsert bool) ([]document.DefinitionPause, error) {
	opts := options.FindOneAndUpdate().SetUpsert(isUpsert).SetReturnDocument(options.After)
	var doc bson.Raw
	err := mongox.Retry(ctx, func(ctx context.Context) (err error) {
		ctx, cancel := s.withOpTimeout(ctx)
		defer cancel()
		doc, err = s.counters.FindOneAndUpdate(ctx, filter, update, opts)
		return err
	})
	if errors.Is(err, mongo.ErrNoDocuments) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	pauses := document.DefinitionPauses(doc)
	s.flow.pauses.remember(pauses, s.systemTime())
	return pauses, nil
}

// runsPerSweepBatch keeps each command of sweepRuns far below Config.OpTimeout.
const runsPerSweepBatch = 1000

// sweepRuns applies sweep in batches, and wakes the relays after each.
func (s *Store) sweepRuns(ctx context.Context, sweep document.RunSweep) error {
	q := sweep.Query()
	latest := s.executions.Clone(options.Collection().SetReadConcern(readconcern.Local())) // a majority may lack a run that was just parked
	findCtx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	cursor, err := latest.Find(findCtx, q.Filter, options.Find().SetProjection(q.Fields).SetHint(q.Hint).SetBatchSize(runsPerSweepBatch))
	if err != nil {
		return err
	}
	for docs, err := range rawbson.Batches(ctx, cursor, s.withOpTimeout) {
		if err == nil {
			_, err = s.updateExecutions(ctx, len(docs), func(from, to int) (bson.D, any) { return sweep.Of(docs[from:to]), sweep.Update })
		}
		if err != nil {
			return err
		}
		s.wakeRelays("", nil, s.now())
	}
	return nil
}

// parkPausedRuns parks the runs in due whose workflow is paused, and returns the others. After an error, it omits all runs that may be
// paused. It sends no command unless the store knows of such a pause, because the engine's check before each step finds a new one.
func (s *Store) parkPausedRuns(ctx context.Context, due []claimableExecution, page *claimPageResult) ([]claimableExecution, error) {
	byWorkflow := map[string][]document.DueRun{}
	for _, c := range due {
		if s.flow.pauses.includes(c.DefinitionID) {
			byWorkflow[c.DefinitionID] = append(byWorkflow[c.DefinitionID], document.DueRun{ID: c.ExecutionID, DueAt: c.dueAt})
		}
	}
	if len(byWorkflow) == 0 {
		return due, nil
	}
	pauses, err := s.confirmPauses(ctx)
	for name, runs := range byWorkflow {
		switch {
		case err != nil:
		case slices.Contains(namesInForce(pauses), name):
			park := func(from, to int) (bson.D, any) { return document.Park(name, runs[from:to]) }
			_, err = s.updateUnlessLocked(ctx, math.Inf(1), len(runs), park)
		default:
			delete(byWorkflow, name)
		}
	}
	var others []claimableExecution
	for _, c := range due {
		if byWorkflow[c.DefinitionID] == nil {
			others = append(others, c)
		} else if mongo.IsTimeout(err) { // a transaction may have locked one of the runs, so the next claims skip them
			page.lockedExecutionIDs = append(page.lockedExecutionIDs, c.ExecutionID)
		}
	}
	switch {
	case len(others) > 0: // the next claim tries again to park the rest
		return others, nil
	case mongo.IsTimeout(err):
		return nil, claimInterruptedError{err}
	}
	return nil, err
}
