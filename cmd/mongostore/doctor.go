package main

import (
	"context"
	"errors"
	"flag"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/shardkey"
)

// doctorCheck is one check of doctor. It is reported as "ok" if it adds no finding and returns no error. A check that could not examine
// anything must therefore call skipCheck or return errNotApplicable, or doctor would report a false "ok".
type doctorCheck func(context.Context, *checkup) error

// checkScope says whether a check is repeated for each queue.
type checkScope int

const (
	once checkScope = iota
	perQueue
)

// doctorChecks lists the doctor subcommand's checks in the order they run. Scripts depend on the names.
var doctorChecks = []struct {
	name  string
	scope checkScope
	run   doctorCheck
}{
	{"server", once, checkPrimaryReachable},
	{"shards", once, routerOnly(checkShardsAvailable)},
	{"version", once, checkServerVersion},
	{"clocks", once, checkLocalClock},
	{"database", perQueue, checkDatabaseHasStore},
	{"rights", perQueue, ofStores(checkPrivileges)},
	{"majority", once, checkMajorityWrites},
	{"pipelines", once, checkPipelineUpdates},
	{"reads", once, routerOnly(checkLinearizableReads)},
	{"shard-keys", perQueue, routerOnly(ofStores(checkShardKeys))},
	{"distribution", perQueue, routerOnly(ofStores(checkDistribution))},
	{"setup", perQueue, ofExecutions(checkExecutionSetup)},
	{"settings", perQueue, ofExecutions(checkApplicationSettings)},
	{"seq-block", once, routerOnly(ofExecutions(checkSeqBlock))},
	{"process-clocks", perQueue, checkClockSkewBetweenProcesses},
	{"work", perQueue, ofExecutions(checkExecutionBacklog)},
	{"pauses", perQueue, checkPausedWorkflows},
	{"failures", perQueue, checkRecentFailures},
	{"schedules", perQueue, checkSchedules},
	{"limits", perQueue, checkLimits},
	{"forgotten", perQueue, ofExecutions(checkEntriesInvisibleToRelays)},
	{"outbox-setup", once, ofOutbox(checkOutboxSetup)},
	{"outbox-work", once, ofOutbox(checkOutboxBacklog)},
	{"outbox-pauses", once, ofOutbox(checkPausedHandlers)},
	{"queues", once, noteUncheckedQueues},
}

const (
	readRoleAdvice  = "connect as a user with the read role on the database"
	writeRoleAdvice = "connect as a user who may write to the stores"
)

// errNotApplicable leaves a check out of the report.
var errNotApplicable = errors.New("the check does not apply")

// routerOnly restricts a check to sharded clusters.
func routerOnly(check doctorCheck) doctorCheck {
	return func(ctx context.Context, x *checkup) error {
		if !x.isRouter {
			return errNotApplicable
		}
		return check(ctx, x)
	}
}

// checkup is the state of the doctor subcommand while it runs its checks.
type checkup struct {
	*app
	database    *mongo.Database
	collections map[string]*mongo.CollectionSpecification // by name
	// knowsOnlyNames is true if the user lacks the listCollections privilege. The map above then has only the collections that the user may
	// access, and lacks their options.
	knowsOnlyNames      bool
	forbidden           map[string]bool // collections that the user cannot read; they might not exist
	settings            *storedSettings
	settingsErr         error       // the cause if the settings could not be read
	limits              *limits.Set // nil unless the selected queue has limits
	failingAfter        time.Duration
	isRouter            bool
	isSecondary         bool
	cluster             *shardkey.Cluster // nil unless the server is a router and the user may read its catalog
	queues              []*checkup        // one for each queue; nil if -flow, -queue or -outbox is set
	queueNames          []string          // all queues that were found, even if -outbox leaves them unchecked
	currentCheckName    string
	currentQueue        *string // nil unless the current check concerns a queue
	findings            []finding
	skipRemainingChecks bool // true after a failure that makes the remaining checks meaningless
}

// finding is one result of the doctor subcommand. Scripts depend on its JSON field names.
type finding struct {
	Check   string   `json:"check"`
	Queue   *string  `json:"queue,omitempty"` // nil unless the finding concerns a queue, whose name may be empty
	Level   severity `json:"level"`
	Problem string   `json:"what,omitempty"`
	Fix     string   `json:"do,omitempty"`
	Skipped bool     `json:"skipped,omitempty"` // all or part of the check was not made
}

type severity string

const (
	severityOK   severity = "ok"
	severityNote severity = "note" // the finding is worth knowing, but the situation may be intended
	severityBad  severity = "bad"
)

func (x *checkup) addFinding(level severity, problem, fix string) {
	x.findings = append(x.findings, x.newFinding(level, problem, fix))
}

func (x *checkup) newFinding(level severity, problem, fix string) finding {
	return finding{Check: x.currentCheckName, Queue: x.currentQueue, Level: level, Problem: redactURIs(problem), Fix: redactURIs(fix)}
}

// noteUnchecked reports that all or part of the current check was not made.
func (x *checkup) noteUnchecked(problem, fix string) {
	f := x.newFinding(severityNote, problem, fix)
	f.Skipped = true
	if !slices.Contains(x.findings, f) {
		x.findings = append(x.findings, f)
	}
}

func (x *checkup) skipCheck(reason, fix string) { x.noteUnchecked("check skipped: "+reason, fix) }

var doctorCmd = subcommand{
	name:            "doctor",
	defineFlags:     doctorCommand,
	opensBothStores: true,
	summary:         "check for common problems and suggest fixes",
	help: `  It checks the execution store, the outbox and every queue that it finds.
  With -flow or -queue, it checks only that queue.
`,
}

func doctorCommand(flags *flag.FlagSet) commandFunc {
	failingAfter := flags.Duration("failing-after", time.Hour, "report a handler that has been failing for this `TIME` (default 1h)")
	return func(ctx context.Context, a *app, _ []string) error {
		x := &checkup{app: a, failingAfter: *failingAfter, currentCheckName: "server"}
		if err := a.connect(ctx); err != nil {
			f := x.toExitError(err)
			if f.exitCode != exitServerError {
				return err
			}
			x.addFinding(severityBad, f.problem, f.suggestedFix)
			return x.printReport()
		}
		x.database = a.client.Database(a.dbName)
		if err := x.runChecks(ctx, false); err != nil {
			return err
		}
		if err := x.checkQueues(ctx); err != nil {
			return err
		}
		return x.printReport()
	}
}

// runChecks returns an error only if ctx is done.
func (x *checkup) runChecks(ctx context.Context, onlyPerQueue bool) error {
	for _, c := range doctorChecks {
		if x.skipRemainingChecks || onlyPerQueue && c.scope != perQueue {
			continue
		}
		x.currentQueue = nil
		if x.useFlow && c.scope == perQueue {
			x.currentQueue = &x.queueName
		}
		if err := x.runCheck(ctx, c.name, c.run); err != nil {
			return err
		}
	}
	return nil
}

// runCheck runs one check. If the check returns an error, runCheck records the error as a finding. runCheck
// itself returns an error only if ctx is done.
func (x *checkup) runCheck(ctx context.Context, name string, check doctorCheck) error {
	const checkTimeout = 15 * time.Second
	checkCtx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	before := len(x.findings)
	x.currentCheckName = name
	err := check(checkCtx, x)
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.Is(err, errNotApplicable):
	case mongox.HasCode(err, mongox.CodeUnauthorized) && !x.skipRemainingChecks:
		// A missing privilege is only a note. But if the check has also set skipRemainingChecks, the next case reports the error as a problem, so
		// that doctor does not exit with 0 after skipping those checks.
		x.skipCheck(x.toExitError(err).problem, readRoleAdvice)
	case err != nil:
		f := x.toExitError(err)
		x.addFinding(severityBad, f.problem, f.suggestedFix)
	case len(x.findings) == before:
		x.addFinding(severityOK, "", "")
	}
	return nil
}

// printReport prints the findings, problems first, and returns an error if any finding has severityBad.
func (x *checkup) printReport() error {
	problems := 0
	for _, f := range x.findings {
		if f.Level == severityBad {
			problems++
		}
		if x.jsonOutput {
			if err := x.printJSON(f); err != nil {
				return err
			}
		}
	}
	if !x.jsonOutput {
		x.printFindings(severityBad, "BAD ")
		x.printFindings(severityNote, "note")
		x.printFindings(severityOK, "ok  ")
		x.printPassedChecks()
	}
	if problems > 0 {
		return &exitError{exitCode: exitProblemFound}
	}
	return nil
}

func (x *checkup) printFindings(level severity, label string) {
	const indent = "      "
	for _, f := range mergeEqualFindings(x.findings) {
		if f.Level != level || f.Problem == "" {
			continue
		}
		x.printf("%s  %s\n", label, wrapText(f.Check+f.queueSuffix()+": "+escapeLine(f.Problem)+".", indent))
		if f.Fix != "" {
			x.printf("%s-> %s\n", indent, wrapLines(f.Fix+".", indent+"   "))
		}
	}
}

// mergeEqualFindings merges the findings of checks that were skipped for the same reason, so that the reason is printed once.
func mergeEqualFindings(findings []finding) (merged []finding) {
	for _, f := range findings {
		i := slices.IndexFunc(merged, func(m finding) bool {
			return f.Skipped && m.Problem == f.Problem && m.Fix == f.Fix && m.queueSuffix() == f.queueSuffix()
		})
		if i < 0 {
			merged = append(merged, f)
		} else {
			merged[i].Check += ", " + f.Check
		}
	}
	return merged
}

// printPassedChecks prints the names of the checks that passed: one line for the server and the stores, and then one line for each queue.
func (x *checkup) printPassedChecks() {
	var suffixes []string
	names := map[string][]string{}
	for _, f := range x.findings {
		suffix := f.queueSuffix()
		if f.Level == severityOK && f.Problem == "" {
			suffixes = append(suffixes, suffix)
			names[suffix] = append(names[suffix], f.Check)
		}
	}
	for _, suffix := range slices.Compact(suffixes) {
		x.printf("ok    %s\n", wrapText(strings.Join(names[suffix], ", ")+suffix, "      "))
	}
}
