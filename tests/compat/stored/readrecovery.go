package stored

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// Recovery holds the values that RecoveryApp.ReadAll reads. Its types copy a fixed set of fields, so that a new one does not change the
// frozen JSON.
type Recovery struct {
	Runs      map[string]RecoveryRun // by ID
	Schedules map[string]Spec        // by ID; a deleted schedule is absent
	Limits    []Limit
	Failing   []FailingRun
	Stuck     []string // entries and deliveries
}

// RecoveryRun adds the newer fields of a flow.Description, and the code of its error, to a run.
type RecoveryRun struct {
	wf.Run
	PausedAfterRestore bool   `json:",omitempty"`
	Code               string `json:",omitempty"`
	Period             int
	Keys               map[string]string `json:",omitempty"` // the idempotency keys, by the names of the checkpoints
	EndedPeriods       []Period          `json:",omitempty"`
}

// Period is a copy of a flow.Period, and of its flow.Description.
type Period struct {
	Number             int
	StartedAt, EndedAt time.Time
	EndedBy, Status    string
	Checkpoints        []wf.Checkpoint
	MissingCheckpoints int
	Keys               map[string]string
}

// Spec is a copy of a cron.Spec.
type Spec struct {
	Cron, Zone  string
	SkipOverlap bool
}

// ReadRecovery calls RecoveryApp.ReadAll as of Now.
func ReadRecovery(ctx context.Context, db *mongo.Database) (*Recovery, error) {
	app, err := OpenRecovery(db, mongostoretest.NewClock(Now), wf.Options{})
	if err != nil {
		return nil, err
	}
	read, err := app.ReadAll(ctx)
	return read, errors.Join(err, app.Close(ctx))
}

// ReadAll reads the runs, schedules and limits of the first queue, and the stuck work of both stores.
func (a *RecoveryApp) ReadAll(ctx context.Context) (*Recovery, error) {
	runs, runsErr := a.readRuns(ctx)
	schedules, schedulesErr := a.readSchedules(ctx)
	limits, limitsErr := a.Engines[""].LimitStats(ctx)
	failing, failingErr := readFailing(ctx, a.Engines[""])
	stuck, stuckErr := readStuck(ctx, a.Store, a.Events)
	return &Recovery{runs, schedules, copyLimits(limits), failing, stuck}, errors.Join(runsErr, schedulesErr, limitsErr, failingErr, stuckErr)
}

func (a *RecoveryApp) readRuns(ctx context.Context) (map[string]RecoveryRun, error) {
	runs := map[string]RecoveryRun{}
	for row, err := range a.Engines[""].Store().All(ctx, mongostore.ListOptions{}) {
		if err != nil {
			return nil, err
		}
		run, err := a.readRun(ctx, row)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", row.ID, err)
		}
		runs[row.ID] = run
	}
	return runs, nil
}

func (a *RecoveryApp) readRun(ctx context.Context, row mongostore.Summary) (RecoveryRun, error) {
	base, readErr := a.Read(ctx, "", row.ID)
	d, describeErr := a.Engines[""].Describe(ctx, row.ID)
	if err := errors.Join(readErr, describeErr); err != nil {
		return RecoveryRun{}, err
	}
	run := RecoveryRun{Run: base, PausedAfterRestore: row.PausedAfterRestore, Period: d.Period, Keys: copyKeys(d)}
	if row.Status == "FAILED" {
		var code flow.Code
		if _, err := a.Scripts().Handle(row.ID).Result(ctx); errors.As(err, &code) {
			run.Code = string(code)
		}
	}
	for _, p := range d.EndedPeriods {
		ended, err := a.Engines[""].DescribePeriod(ctx, row.ID, p.Number)
		if err != nil {
			return RecoveryRun{}, err
		}
		run.EndedPeriods = append(run.EndedPeriods, Period{
			p.Number, p.StartedAt, p.EndedAt, p.EndedBy, p.Status, wf.CopyRun(ended).Checkpoints, ended.MissingCheckpoints, copyKeys(ended),
		})
	}
	return run, nil
}

func copyKeys(d *flow.Description) map[string]string {
	keys := map[string]string{}
	for _, c := range d.Checkpoints {
		if key := d.IdempotencyKey(c.Name); key != "" {
			keys[c.Name] = key
		}
	}
	return keys
}

func (a *RecoveryApp) readSchedules(ctx context.Context) (map[string]Spec, error) {
	specs := map[string]Spec{}
	for _, id := range []string{"waiting", "edited", "deleted", "new"} {
		spec, err := a.Reports.Get(ctx, id)
		if errors.Is(err, mongostore.ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, err
		}
		specs[id] = Spec{spec.Cron, spec.Zone, spec.SkipOverlap}
	}
	return specs, nil
}
