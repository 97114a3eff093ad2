package main

import (
	"cmp"
	"context"
	"flag"
	"iter"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// scheduleRow is the output of the schedules subcommand. Scripts depend on its JSON field names.
type scheduleRow struct {
	Name       string    `json:"name"`
	ID         string    `json:"id"` // of the schedule's own run
	State      string    `json:"state"`
	Cron       string    `json:"cron,omitempty"` // Cron and Zone are set only for a schedule of cron.Register
	Zone       string    `json:"zone,omitempty"`
	Next       time.Time `json:"next,omitzero"`
	Error      string    `json:"error,omitempty"`
	WaitsFor   string    `json:"waits_for,omitempty"` // the unfinished previous run that makes the schedule wait or skip a time
	LastRun    string    `json:"last_run,omitempty"`
	LastStatus string    `json:"last_status,omitempty"`

	isProblem, isEditable, isRestored bool
	dueAt                             time.Time
}

func (s scheduleRow) itemID() string { return s.ID }

// readSchedules returns the schedules that the application declares with Workflow.Schedule, sorted by name. It does not set LastRun and
// LastStatus.
func (x *executionBackend) readSchedules(ctx context.Context) ([]scheduleRow, error) {
	all, err := x.runQueries().CheckSchedules(ctx, x.app.now())
	return toScheduleRows(all), err
}

func toScheduleRows(all []runquery.CheckedSchedule) (rows []scheduleRow) {
	for _, s := range all {
		row := scheduleRow{Name: s.Name, ID: s.ID, State: s.State, Next: s.Next, isProblem: s.IsProblem, dueAt: s.DueAt()}
		row.isRestored = s.PausedAfterRestore
		row.isEditable = s.IsEditable()
		if s.Spec.Cron != "" {
			row.Cron = s.Spec.Cron
			row.Zone = cmp.Or(s.Spec.Zone, "UTC")
		}
		switch s.State {
		case runquery.ScheduleDamaged:
			row.Error = s.Err.Error()
		case runquery.ScheduleStopped:
			row.Error = s.Outcome
		case runquery.ScheduleBlocked:
			row.Error = s.Failure.Error
		case runquery.ScheduleHeldUp, runquery.ScheduleWaiting, runquery.ScheduleSkipping:
			row.WaitsFor = s.WaitsFor
		}
		rows = append(rows, row)
	}
	return rows
}

// listSchedules first yields the rows of the slice fixed, which is the result of readSchedules. It then yields the editable schedules of
// cron.Register, which it reads in pages. It sets LastRun and LastStatus in each row.
func (x *executionBackend) listSchedules(ctx context.Context, fixed []scheduleRow) iter.Seq2[scheduleRow, error] {
	const pageSize = 100
	return func(yield func(scheduleRow, error) bool) {
		rows := fixed
		after := ""
		for hasMore := true; ; hasMore = after != "" {
			for _, row := range rows {
				latest, err := x.runQueries().LatestRuns(ctx, row.Name, 1)
				if len(latest) > 0 {
					row.LastRun = latest[0].ID
					row.LastStatus = latest[0].Status
				}
				if !yield(row, err) {
					return
				}
			}
			if !hasMore {
				return
			}
			page, next, err := x.runQueries().CheckEditableSchedules(ctx, x.app.now(), after, pageSize)
			if err != nil {
				yield(scheduleRow{}, err)
				return
			}
			rows = toScheduleRows(page)
			after = next
		}
	}
}

// diagnose says why a schedule starts no runs, and how to fix that.
func (s scheduleRow) diagnose(a *app) (level severity, problem, fix string) {
	name := "schedule " + shellQuoteID(s.Name)
	level = badOrNote(s.isProblem)
	switch s.State {
	case runquery.ScheduleDamaged:
		recreate := " and restart an engine"
		if s.isEditable {
			recreate = " and set the schedule again"
		}
		return level, name + " is damaged, and starts no runs: " + summarizeError(s.Error),
			"run " + a.suggest("repair -yes", s.ID) + "; if that fails, run " + a.suggest("delete -yes", s.ID) + recreate
	case runquery.ScheduleStopped:
		return level, name + " was cancelled or terminated, and starts no runs",
			"run " + a.suggest("schedules restart -yes", s.Name) + ", or if the application no longer has it, " + a.suggest("delete -yes", s.ID)
	case runquery.ScheduleDeadLettered:
		return level, name + " is dead-lettered, and starts no runs",
			"fix the cause, then run " + a.suggest("resume -yes", s.ID) + "; see " + a.suggest("show", s.ID)
	case runquery.ScheduleBlocked:
		return level, name + " is blocked, and starts no runs: " + summarizeError(s.Error),
			"deploy a fix, then run " + a.suggest("retry -yes", s.ID) + "; if the application no longer has it, run " +
				a.suggest("terminate -yes", s.ID) + " and " + a.suggest("delete -yes", s.ID)
	case runquery.ScheduleOverdue:
		return level, name + " has been overdue for " + a.formatAge(s.dueAt),
			"check that some process calls Engine.Run for this queue and has a free worker; see " + a.suggest("show", s.ID)
	case runquery.SchedulePaused:
		if s.isRestored {
			return level, name + " is paused after a restore, and starts no runs", "follow " + restoreProcedure
		}
		return level, name + " is paused, and starts no runs", "to end the pause, run " + a.suggest("resume -yes", s.ID)
	case runquery.ScheduleHeldUp:
		return level, name + " starts no runs until its run " + shellQuoteID(s.WaitsFor) + " has finished",
			"run " + a.suggest("show", s.WaitsFor) + " to see why that run is unfinished"
	}
	return severityOK, "", ""
}

var schedulesCmd = subcommand{
	name:          "schedules",
	defineFlags:   schedulesCommand,
	impliesFlow:   true,
	summary:       "list the schedules of a queue with their state, next time and last run",
	extraArgsHint: "to continue a stopped schedule, use `mongostore schedules restart NAME`",
	help: `  States include active, stopped, blocked, paused, overdue, and held_up by an
  unfinished run. The schedules of cron.Register come last, with their
  expression and zone. Other commands take them as the run 'cron NAME'.
  It implies -flow. See also "help schedules restart".
`,
}

func schedulesCommand(flags *flag.FlagSet) commandFunc {
	limit := addLimitFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		x, err := a.openExecutions(ctx)
		if err != nil {
			return err
		}
		fixed, err := x.readSchedules(ctx)
		if err != nil {
			return err
		}
		// Apply the default limit only to editable schedules, because only their number is unbounded.
		if _, given := a.line.given["limit"]; !given && !a.line.isSet("ids") && !a.jsonOutput {
			*limit = len(fixed) + defaultRowLimit
		}
		return a.printSchedules(x.listSchedules(ctx, fixed), *limit)
	}
}

func (a *app) printSchedules(rows iter.Seq2[scheduleRow, error], limit int) error {
	t := a.newTableWriter([]string{"NAME", "STATE", "NEXT", "LAST RUN", "CRON"})
	var advice []string
	err := printItems(a, limit, "the queue has no schedules; an engine stores its own when it runs", rows, func(s scheduleRow) {
		next := "-"
		last := "-"
		spec := "-"
		if !s.Next.IsZero() {
			next = formatTime(s.Next)
		}
		if s.LastRun != "" {
			last = escapeLine(s.LastStatus) + " " + shellQuoteID(s.LastRun)
		}
		if s.Cron != "" {
			spec = escapeLine(s.Cron + " (" + s.Zone + ")")
		}
		t.addRow([]string{shellQuoteID(s.Name), s.State, next, last, spec})
		if level, problem, fix := s.diagnose(a); level != severityOK {
			advice = append(advice, problem+"; "+fix)
		}
	})
	_ = t.Flush() // the command ignores write errors in all text output
	for _, line := range advice {
		a.logf("%s", line)
	}
	return err
}

var schedulesRestartCmd = subcommand{
	name:         "schedules restart",
	argsSynopsis: "NAME",
	minArgs:      1,
	maxArgs:      1,
	defineFlags:  restartScheduleCommand,
	changesData:  true,
	impliesFlow:  true,
	summary:      "continue a schedule that was cancelled or terminated",
	help:         "  The latest missed time gets a run, and so do those within CatchUp.\n  To end a pause, use resume.\n",
}

func restartScheduleCommand(*flag.FlagSet) commandFunc {
	return func(ctx context.Context, a *app, args []string) error {
		x, err := a.openExecutions(ctx)
		if err != nil {
			return err
		}
		s, err := x.findSchedule(ctx, args[0])
		if err != nil {
			return err
		}
		c := plannedChange{
			singularNoun: "schedule", pluralNoun: "schedules",
			effectDescription: "be restarted, with runs for the latest missed time and those within CatchUp",
		}
		switch level, problem, fix := s.diagnose(a); {
		case s.State == runquery.ScheduleStopped:
			return a.applyEach(ctx, c, func(ctx context.Context) error { return x.engine.RestartSchedule(ctx, s.Name) })
		case level == severityOK:
			a.logf("schedule %s is not stopped", shellQuoteID(s.Name))
		default:
			return &exitError{exitProblemFound, "only a stopped schedule can be restarted, but " + problem, fix}
		}
		return a.applyChange(ctx, c)
	}
}

// findSchedule returns the schedule with the given name. It also accepts the ID of the schedule's own run, such as "schedule nightly",
// because other subcommands print that ID.
func (x *executionBackend) findSchedule(ctx context.Context, name string) (scheduleRow, error) {
	rows, err := x.readSchedules(ctx)
	if err != nil {
		return scheduleRow{}, err
	}
	var names, ids []string
	for _, s := range rows {
		names = append(names, s.Name)
		ids = append(ids, s.ID)
	}
	for _, candidates := range [][]string{names, ids} {
		if i := slices.Index(candidates, name); i >= 0 {
			return rows[i], nil
		}
	}
	problem := "schedule " + shellQuoteID(name) + " not found" + didYouMean(nearestName(name, names))
	if runs, _ := x.runQueries().Find(ctx, []string{runformat.CronPrefix + name}); len(runs) > 0 {
		problem = "schedule " + shellQuoteID(name) + " is one of cron.Register, so only the application can set it again"
	}
	return scheduleRow{}, &exitError{exitNotFound, problem, "run `" + x.app.queueCommand("schedules") + "` to list the schedules"}
}
