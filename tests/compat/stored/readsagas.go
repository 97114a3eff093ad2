package stored

import (
	"context"
	"errors"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// Sagas holds the values that SagaApp.ReadAll reads. Its types copy a fixed set of fields, so that a new one does not change the
// frozen JSON.
type Sagas struct {
	Runs    map[string]SagaRun // by ID
	Replies []string           // to the answered requests
	Limits  []Limit
}

// SagaRun adds the newer fields of a flow.Description, and the published state, to a run.
type SagaRun struct {
	wf.Run
	State               string   `json:",omitempty"`
	Actions             []Action `json:",omitempty"`
	Resolved, Recovered []string `json:",omitempty"` // names of checkpoints
}

// Action is a copy of a flow.ActionInfo.
type Action struct{ Step, Action, State string }

// ReadSagas calls SagaApp.ReadAll as of Now.
func ReadSagas(ctx context.Context, db *mongo.Database) (*Sagas, error) {
	app, err := OpenSagas(db, mongostoretest.NewClock(Now), wf.Options{})
	if err != nil {
		return nil, err
	}
	read, err := app.ReadAll(ctx)
	return read, errors.Join(err, app.Close(ctx))
}

// ReadAll reads the runs and the limits, and repeats the answered requests.
func (a *SagaApp) ReadAll(ctx context.Context) (*Sagas, error) {
	rows, listErr := a.List(ctx, "", mongostore.ListOptions{})
	limits, limitsErr := a.Engines[""].LimitStats(ctx)
	first, firstErr := a.Ask(ctx, "a")
	second, secondErr := a.Ask(ctx, "b")
	err := errors.Join(listErr, limitsErr, firstErr, secondErr)
	read := &Sagas{Runs: map[string]SagaRun{}, Replies: []string{first, second}, Limits: copyLimits(limits)}
	for _, row := range rows {
		run, runErr := a.readRun(ctx, row.ID)
		read.Runs[row.ID], err = run, errors.Join(err, runErr)
	}
	return read, err
}

func (a *SagaApp) readRun(ctx context.Context, id string) (SagaRun, error) {
	d, err := a.Engines[""].Describe(ctx, id)
	if err != nil {
		return SagaRun{}, err
	}
	run := SagaRun{Run: wf.CopyRun(d)}
	for _, action := range d.Actions {
		run.Actions = append(run.Actions, Action{action.Step, action.Action, action.State})
	}
	for _, c := range d.Checkpoints {
		if c.Resolved {
			run.Resolved = append(run.Resolved, c.Name)
		}
		if c.Recovered {
			run.Recovered = append(run.Recovered, c.Name)
		}
	}
	if _, err := a.Engines[""].State(ctx, id, &run.State); err != nil || d.Summary.FinishedAt.IsZero() {
		return run, err
	}
	workflow := a.Scripts()
	if d.Summary.DefinitionID == "trip" {
		workflow = a.trips
	}
	run.Result, err = wf.ReadResult(ctx, workflow.Handle(id))
	return run, err
}
