package stored

import (
	"context"
	"errors"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// Guards holds the values that RecoveryApp.ReadGuards reads.
type Guards struct {
	*Recovery
	RejectedSignals map[string][]RejectedSignal // by run
	Inputs          map[string]wf.Script        // of the kept periods, by the run's ID and the period's number
}

// ReadGuards calls RecoveryApp.ReadGuards as of Now.
func ReadGuards(ctx context.Context, db *mongo.Database) (*Guards, error) {
	app, err := OpenGuards(db, mongostoretest.NewClock(Now), wf.Options{})
	if err != nil {
		return nil, err
	}
	read, err := app.ReadGuards(ctx)
	return read, errors.Join(err, app.Close(ctx))
}

// ReadGuards is like ReadAll, and also reads the rejected signals and the kept inputs of the workflow "script".
func (a *RecoveryApp) ReadGuards(ctx context.Context) (*Guards, error) {
	all, err := a.ReadAll(ctx)
	if err != nil {
		return nil, err
	}
	g := &Guards{all, map[string][]RejectedSignal{}, map[string]wf.Script{}}
	for id, run := range all.Runs {
		if run.Summary.DefinitionID == "script" {
			err = errors.Join(err, a.readSignalsAndInputs(ctx, id, g))
		}
	}
	return g, err
}

func (a *RecoveryApp) readSignalsAndInputs(ctx context.Context, id string, g *Guards) error {
	d, err := a.Engines[""].Describe(ctx, id)
	if err != nil {
		return err
	}
	for _, s := range d.RejectedSignals {
		g.RejectedSignals[id] = append(g.RejectedSignals[id], RejectedSignal{s.Name, s.Error, s.At, s.Dropped})
	}
	for _, period := range d.EndedPeriods {
		ended, err := a.Engines[""].DescribePeriod(ctx, id, period.Number)
		if err != nil {
			return err
		}
		var input wf.Script
		if err := ended.DecodeInput(&input); err != nil {
			return err
		}
		g.Inputs[fmt.Sprint(id, " ", period.Number)] = input
	}
	return nil
}
