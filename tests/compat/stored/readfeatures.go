package stored

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// Features holds the values that FeatureApp.ReadAll reads. Its types copy a fixed set of fields, so that a new one does not change the
// frozen JSON.
type Features struct {
	Runs    map[string]FeatureRun // of both queues, by ID
	Limits  []Limit
	Stats   QueueStats
	Failing []FailingRun
}

// FeatureRun adds the newer fields of a flow.Description to a run.
type FeatureRun struct {
	wf.Run
	StartedAt                  time.Time
	InProgress, FailedAttempts []Attempt        `json:",omitempty"`
	RejectedSignals            []RejectedSignal `json:",omitempty"`
	Items                      []Item           `json:",omitempty"`
	// Streamed holds the items of Engine.Stream. It is empty until the run finishes, because Stream would wait.
	Streamed []Item `json:",omitempty"`
}

// Attempt is a copy of a flow.Attempt.
type Attempt struct {
	Name, Error string
	Number      int
	At          time.Time
}

// RejectedSignal is a copy of a flow.RejectedSignal.
type RejectedSignal struct {
	Name, Error string
	At          time.Time
	Dropped     bool
}

// Item is a copy of a flow.Item.
type Item struct {
	Position, Attempt int64
	Step, Value       string
	Discard           bool
}

// Limit is a copy of a flow.LimitStats.
type Limit struct {
	Name                     string
	Total, PerKey            Quota
	Holders, Starts, Waiting int
	WaitingSince             time.Time
}

// Quota is a copy of a flow.Quota.
type Quota struct {
	Concurrency, Rate int
	Per               time.Duration
}

// QueueStats is a copy of the counts of a flow.Stats.
type QueueStats struct {
	Pending, Due, Leased, Retrying, Failing, Blocked, StoppedSchedules int64
	OldestFailure                                                      time.Time
}

// FailingRun is a copy of a flow.FailingRun.
type FailingRun struct {
	ID, Call, Error string
	Attempts        int
	Since           time.Time
}

// ReadFeatures calls FeatureApp.ReadAll as of Now.
func ReadFeatures(ctx context.Context, db *mongo.Database) (*Features, error) {
	app, err := OpenFeatures(db, mongostoretest.NewClock(Now), wf.Options{})
	if err != nil {
		return nil, err
	}
	read, err := app.ReadAll(ctx)
	return read, errors.Join(err, app.Close(ctx))
}

// ReadAll reads the runs of both queues, and the limits, counts and failing runs of the first.
func (a *FeatureApp) ReadAll(ctx context.Context) (*Features, error) {
	engine := a.Engines[""]
	runs, runsErr := a.readRuns(ctx)
	limits, limitsErr := engine.LimitStats(ctx)
	s, statsErr := engine.Stats(ctx)
	failing, failingErr := readFailing(ctx, engine)
	if err := errors.Join(runsErr, limitsErr, statsErr, failingErr); err != nil {
		return nil, err
	}
	return &Features{
		Runs: runs, Limits: copyLimits(limits), Failing: failing,
		Stats: QueueStats{s.Pending, s.Due, s.Leased, s.Retrying, s.Failing, s.Blocked, s.StoppedSchedules, s.OldestFailure},
	}, nil
}

func readFailing(ctx context.Context, engine *flow.Engine) (failing []FailingRun, _ error) {
	for f, err := range engine.Failing(ctx) {
		if err != nil {
			return nil, err
		}
		failing = append(failing, FailingRun{f.Summary.ID, f.Call, f.Error, f.Attempts, f.Since})
	}
	return failing, nil
}

func (a *FeatureApp) readRuns(ctx context.Context) (map[string]FeatureRun, error) {
	runs := map[string]FeatureRun{}
	for _, queue := range wf.Queues {
		rows, err := a.List(ctx, queue, mongostore.ListOptions{})
		if err != nil {
			return nil, err
		}
		for _, row := range rows {
			if runs[row.ID], err = a.readRun(ctx, queue, row.ID); err != nil {
				return nil, err
			}
		}
	}
	return runs, nil
}

func (a *FeatureApp) readRun(ctx context.Context, queue, id string) (FeatureRun, error) {
	d, err := a.Engines[queue].Describe(ctx, id)
	if err != nil {
		return FeatureRun{}, err
	}
	run := FeatureRun{
		Run: wf.CopyRun(d), StartedAt: d.StartedAt, InProgress: copyAttempts(d.InProgress), FailedAttempts: copyAttempts(d.FailedAttempts),
	}
	for _, s := range d.RejectedSignals {
		run.RejectedSignals = append(run.RejectedSignals, RejectedSignal{s.Name, s.Error, s.At, s.Dropped})
	}
	for _, item := range d.Items {
		run.Items = append(run.Items, copyItem(item))
	}
	workflow := a.workflows[d.Summary.DefinitionID]
	switch {
	case d.Summary.FinishedAt.IsZero():
	case d.Summary.DefinitionID == "script":
		run.Result, err = wf.ReadResult(ctx, a.ScriptsIn(queue).Handle(id))
	case workflow != nil:
		if run.Result, err = wf.ReadResult(ctx, workflow.Handle(id)); err == nil && len(d.Items) > 0 {
			run.Streamed, err = readStream(ctx, a.Engines[queue], id)
		}
	}
	return run, err
}

func readStream(ctx context.Context, engine *flow.Engine, id string) (items []Item, _ error) {
	for item, err := range engine.Stream(ctx, id, 0) {
		if err != nil {
			return nil, err
		}
		items = append(items, copyItem(item))
	}
	return items, nil
}

func copyItem(item flow.Item) Item {
	copied := Item{Position: item.Position, Attempt: item.Attempt, Step: item.Step, Discard: item.Discard}
	_ = item.Decode(&copied.Value) // an item with Discard has no value
	return copied
}

func copyAttempts(attempts []flow.Attempt) (copied []Attempt) {
	for _, a := range attempts {
		copied = append(copied, Attempt{a.Name, a.Error, a.Number, a.At})
	}
	return copied
}

func copyLimits(limits []flow.LimitStats) (copied []Limit) {
	for _, l := range limits {
		total, perKey := copyQuota(l.Limit.Total), copyQuota(l.Limit.PerKey)
		copied = append(copied, Limit{l.Name, total, perKey, l.Holders, l.Starts, l.Waiting, l.WaitingSince})
	}
	return copied
}

func copyQuota(q flow.Quota) Quota { return Quota{q.Concurrency, q.Rate, q.Per} }
