package stored

import (
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// EveningSpec is the spec of both schedules of the guards database. Its time is 12:30 in UTC.
var EveningSpec = cron.Spec{Cron: "0 18 * * *", Zone: "Asia/Kolkata"}

// OpenGuards returns the application of a guards database. It is that of the recovery database with other runs, and with the fixed
// schedule "evening". Its wrong deploy blocks the run "partial".
func OpenGuards(db *mongo.Database, clock mongostore.Clock, opts wf.Options) (*RecoveryApp, error) {
	zone, zoneErr := time.LoadLocation(EveningSpec.Zone)
	a, openErr := OpenRecovery(db, clock, opts)
	if err := errors.Join(zoneErr, openErr); err != nil {
		return nil, err
	}
	evenings, err := cron.Parse(EveningSpec.Cron, zone)
	if err != nil {
		return nil, err
	}
	a.Scripts().Schedule("evening", evenings, func(time.Time) wf.Script { return wf.NewScript() })
	a.Deployed = map[string]func(*flow.Context) error{"partial": a.runPartial, "rewound": a.runRewound}
	return a, nil
}

// runPartial reads one member of a signal, or none after the wrong deploy.
func (a *RecoveryApp) runPartial(c *flow.Context) (err error) {
	if a.HasWrongDeploy {
		_, err = flow.WaitForSignal[struct{}](c, "quote", 0)
	} else {
		_, err = flow.WaitForSignal[struct{ Cents int }](c, "quote", 0)
	}
	if err != nil {
		return err
	}
	return a.interpretAll(c, awaitGo, ship)
}

// runRewound no longer has the step "tax" for new runs.
func (a *RecoveryApp) runRewound(c *flow.Context) error {
	if err := a.Interpret(c, charge); err != nil {
		return err
	}
	if c.HasCall("step tax") {
		return a.interpretAll(c, wf.Step("tax"), awaitGo)
	}
	return a.Interpret(c, awaitGo)
}
