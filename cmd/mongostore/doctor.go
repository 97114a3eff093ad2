package main

import (
	"context"
	"flag"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/mongox"
)

// checks lists doctor's checks in the order they run. A check passes if it reports no finding and returns no
// error. Scripts depend on the names.
var checks = []struct {
	name string
	run  func(ctx context.Context, x *doctorRun) error
}{
	{"server", checkServer},
	{"version", checkVersion},
	{"clocks", checkLocalClock},
	{"database", checkDatabase},
	{"rights", checkPrivileges},
	{"majority", checkMajority},
	{"setup", checkExecutionSetup},
	{"settings", checkSettings},
	{"process-clocks", checkProcessClocks},
	{"work", checkExecutionWork},
	{"forgotten", checkUnscheduled},
	{"outbox-setup", checkOutboxSetup},
	{"outbox-work", checkOutboxWork},
}

// doctorRun holds the state of one run of the doctor subcommand.
type doctorRun struct {
	*app
	database     *mongo.Database
	collections  map[string]*mongo.CollectionSpecification // by name; nil if the user may not list collections
	settings     *storedSettings
	currentCheck string
	findings     []finding
	aborted      bool // set when a failure makes the remaining checks meaningless
}

// finding is a result of a doctor check. Scripts depend on its JSON field names.
type finding struct {
	Check   string   `json:"check"`
	Level   severity `json:"level"`
	Problem string   `json:"what,omitempty"`
	Fix     string   `json:"do,omitempty"`
}

type severity string

const (
	levelOK   severity = "ok"
	levelNote severity = "note" // worth knowing, but possibly intended
	levelBad  severity = "bad"
)

func (x *doctorRun) report(l severity, problem, fix string) {
	x.findings = append(x.findings, finding{x.currentCheck, l, problem, fix})
}

func doctorCommand(*flag.FlagSet) action {
	return func(ctx context.Context, a *app, _ []string) error {
		if err := a.connect(); err != nil {
			return err
		}
		x := &doctorRun{app: a, database: a.client.Database(a.db)}
		for _, c := range checks {
			if x.aborted {
				break
			}
			if err := x.runCheck(ctx, c.name, c.run); err != nil {
				return err
			}
		}
		return x.printReport()
	}
}

// runCheck runs one check and records its error, if any, as a finding. It fails only if ctx is done.
func (x *doctorRun) runCheck(ctx context.Context, name string, check func(context.Context, *doctorRun) error) error {
	const checkTimeout = 15 * time.Second
	checkCtx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	before := len(x.findings)
	x.currentCheck = name
	err := check(checkCtx, x)
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case mongox.HasCode(err, mongox.CodeUnauthorized):
		x.report(levelNote, "check skipped: "+toFailure(err).problem, "connect as a user with the read role on the database")
	case err != nil:
		f := toFailure(err)
		x.report(levelBad, f.problem, f.fix)
	case len(x.findings) == before:
		x.report(levelOK, "", "")
	}
	return nil
}

// printReport prints the findings, problems first, and returns a failure if any finding has levelBad.
func (x *doctorRun) printReport() error {
	problems := 0
	for _, f := range x.findings {
		if f.Level == levelBad {
			problems++
		}
		if x.json {
			if err := x.printJSON(f); err != nil {
				return err
			}
		}
	}
	if !x.json {
		x.printFindings(levelBad, "BAD ")
		x.printFindings(levelNote, "note")
		x.printPassed()
	}
	if problems > 0 {
		return &failure{code: exitProblem}
	}
	return nil
}

func (x *doctorRun) printFindings(l severity, label string) {
	const indent = "      "
	for _, f := range x.findings {
		if f.Level != l {
			continue
		}
		x.printf("%s  %s\n", label, wrapText(f.Check+": "+escapeLine(f.Problem)+".", indent))
		if f.Fix != "" {
			x.printf("%s-> %s\n", indent, wrapText(escapeLine(f.Fix)+".", indent+"   "))
		}
	}
}

func (x *doctorRun) printPassed() {
	var names []string
	for _, f := range x.findings {
		if f.Level == levelOK {
			names = append(names, f.Check)
		}
	}
	if len(names) > 0 {
		x.printf("ok    %s\n", wrapText(strings.Join(names, ", "), "      "))
	}
}
