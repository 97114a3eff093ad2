package main

import (
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
)

// overviewTemplate must fit on an 80x24 terminal after the groups of commands are inserted. Its examples are in the
// order of a typical diagnosis.
const overviewTemplate = `mongostore inspects and repairs the MongoDB data of the mongostore Go library.
  export MONGOSTORE_URI=mongodb://localhost:27017 MONGOSTORE_DB=shop
  mongostore doctor        check for problems and suggest fixes
  mongostore stuck         list failing or hung entries with their errors
  mongostore show ID       show an execution and why it is waiting
  mongostore dead -causes  count dead letters by cause
Commands ("help all" describes each in a line, and "help COMMAND" in full):
%sGlobal flags:
  -outbox  operate on the events of package outbox instead of executions
  -flow    operate on workflow runs; -queue NAME selects a named queue
  -json    print one JSON value per line
  -yes     apply changes; without it, a command that changes data is a dry run
  -uri, -db, -prefix, -outbox-prefix  where the data is; or set MONGOSTORE_URI
           (or MONGODB_URI), MONGOSTORE_DB, _PREFIX, _OUTBOX_PREFIX and _QUEUE
Exit codes: 0 success, 1 problem found, 2 usage error, 3 not found,
  4 server error or unavailable, 5 dry run (no -yes), 130 interrupted.
See docs/command.md and docs/runbook.md at github.com/execstore/mongostore.
`

type commandGroup struct {
	title    string
	commands []subcommand
}

func commandGroups() []commandGroup {
	inspect, change, runs := commandGroup{title: "Inspect"}, commandGroup{title: "Change"}, commandGroup{title: "Runs"}
	for _, c := range inspectionSubcommands {
		if c.impliesFlow() {
			runs.commands = append(runs.commands, c)
		} else {
			inspect.commands = append(inspect.commands, c)
		}
	}
	for _, c := range remedySubcommands {
		if c.impliesFlow() {
			runs.commands = append(runs.commands, c)
		} else {
			change.commands = append(change.commands, c)
		}
	}
	return []commandGroup{inspect, change, runs, {"Other", toolSubcommands}}
}

func overviewHelp() string {
	var groups strings.Builder
	for _, g := range commandGroups() {
		fmt.Fprintf(&groups, "  %-8s %s\n", g.title, wrapText(strings.Join(subcommandNames(g.commands), ", "), strings.Repeat(" ", 11)))
	}
	return fmt.Sprintf(overviewTemplate, groups.String())
}

func (a *app) printCommandSummaries() {
	for _, g := range commandGroups() {
		a.printf("%s:\n", g.title)
		for _, c := range g.commands {
			a.printf("  %-14s %s\n", c.name, wrapText(c.summary, strings.Repeat(" ", 17)))
		}
	}
}

var subcommandHelpDetails = map[string]string{
	"show":  idWithLeadingDashHelp,
	"trace": "  The time of a step is when it was committed, if that was recorded.\n" + idWithLeadingDashHelp,
	"list":  "  Example: mongostore list -label customer=bob\n",
	"completion": `  Add one of these lines to the shell's startup file:
    eval "$(mongostore completion bash)"
    eval "$(mongostore completion zsh)"
    mongostore completion fish | source
`,
	"signal": `  JSON is the payload, by default null. Put -- before a negative number.
  With - as RUN, it signals each run on standard input, one ID per line.
  With - as JSON instead, it reads the payload from standard input.
  A wait passes over a payload that does not fit its type; see show.
  Example: mongostore signal order-42 approval '{"approved":true}' -yes
`,
	"start":  "  JSON is the input, by default null. Put -- before a negative number.\n" + stdinJSONHelp,
	"rewind": "  Nothing is undone. Quote a name from show, such as 'step tax'.\n",
	"resolve": `  JSON is the result, by default the zero value. A negative number needs --:
    mongostore resolve -yes sub/7 'step tax' -- -190
` + stdinJSONHelp,
	"stream": `  Each line has an item's position, its step and its value as JSON. A discard
  voids the items of a step's earlier attempt. Values that need a custom codec
  are omitted. -follow also waits while the server is unavailable.
  Example: mongostore stream -follow -json chat-42
`,
	"cancel": `  Children from StartChild are cancelled too, but not those from RunChild.
  A running step is interrupted only if it is Interruptible.
`,
	"terminate": `  Children from StartChild are cancelled, and may undo their effects. Those from
  RunChild continue. A running step is interrupted only if it is Interruptible.
`,
	"watch": `
  PENDING      have pending entries, including timers that fire later
  DUE          can be delivered now; OLDEST is the longest time overdue
  LEASED       are being delivered; PROCESSING with -outbox
  BACKING_OFF  failed and are waiting for the next attempt
  WAITING      with -outbox: queued behind an earlier event of the same key
  DEAD         dead letters
  RETRYING     with -flow: runs with a failing step, or blocked by a bug
  PAUSED       are not delivered until they are resumed; see list -paused

  Everything is delivered when PENDING and DEAD (with -outbox also PROCESSING)
  are 0. Runs that wait for a limit are not counted; see limits.
`,
	"limits": `  Holders have a slot, and starts count against a rate. The keys are the fullest
  ones, and those with an override. With NAME, it also lists the runs that hold
  slots. It implies -flow.
  To change a limit, see "help limits set" and "help limits repair".
  Put -- before a NAME that starts with a dash, or is set or repair.
`,
	"limits set": `  The parts of the quota that no flag names stay as they are now. An override
  outlasts deploys. A lower quota stops no run or step that has a slot.
  Example: mongostore limits set imports -key acme -concurrency 10 -yes
`,
	"schedules": `  States include active, stopped, blocked, paused, overdue, and held_up by an
  unfinished run. The schedules of cron.Register come last, with their
  expression and zone. Other commands take them as the run 'cron NAME'.
  It implies -flow. See also "help schedules restart".
`,
	"schedules restart": "  The latest missed time gets a run, and so do those within CatchUp.\n  To end a pause, use resume.\n",
	"doctor": `  It checks the execution store, the outbox and every queue that it finds.
  With -flow or -queue, it checks only that queue.
`,
	"monitor": `  It shows the execution store, the outbox and every queue that it finds, also
  later. With -outbox, -flow or -queue, it shows only that part.
`,
	"stuck": `  With -flow, it also lists the failing runs: those that are blocked, or have a
  step that has been failing for StuckAfter. Other retrying runs come last.
`,
	"limits repair": "  It reads every run of the queue, and is safe while the application runs.\n",
	"purge":         "  Executions with dead letters are kept until you requeue or discard those.\n",
	"dead":          "  To deliver them, use requeue. To remove them for good, use discard.\n",
	"discard":       "  It refuses a dead letter that a workflow run needs in order to continue.\n",
	"bury":          "  It does not stop a running handler; see interrupt.\n",
	"retry":         executionOrEntryHelp + "  Timers keep their times. For dead letters, use requeue.\n",
	"interrupt": executionOrEntryHelp + `  The handler's context is cancelled when its lease is next renewed, and the
  attempt counts as failed. The retry begins when the lease would have expired.
  Only a restart of its process stops a handler that ignores its context.
`,
	"pause": executionOrEntryHelp + "  Commits still succeed, and a running handler finishes.\n",
	"resume": `  With -flow, it also retries a run that is failing, blocked or dead-lettered,
  or ended with a failed step or child and no open action.
  IDs that only runs have imply -flow.
`,
	"repair": "  With -all, it reads every execution, and is safe while the application runs.\n",
	"delete": "  Children are not deleted. A workflow run must have finished. See also erase.\n",
	"erase": `  It lists the runs of all queues that it would delete, and refuses if one is
  unfinished. After an error, repeat it.
  Example: mongostore list -flow -label customer=42 -ids | mongostore erase -
`,
	"backdate": `  A wait ignores a signal that was sent after its deadline. If a restore has
  lost a signal, send it again, and pass the time at which it was first sent.
  Example: mongostore backdate order-42 shipped '2026-01-31 14:05:00Z' -yes
`,
	"discard-signals": `  A wait that GuardSignals holds for them then times out or is cancelled, so
  the run may undo its actions. For the names of the unread signals, see show.
  With - as RUN, it changes each run on standard input, one ID per line.
  Example: mongostore discard-signals order-42 shippd -yes
`,
	"setup": `  It sets up the execution store, or the store that -outbox, -flow or -queue
  selects. It is safe to repeat, and waits until the indexes are built.
  It includes the limits of a queue once an engine has declared one.
`,
	"after-restore": `  Run it before any process of the application starts. It covers the execution
  store and every workflow queue with the selected -prefix.
  With workflows, add -pause, and follow docs/runbook.md#restoring-a-backup.
`,
}

const executionOrEntryHelp = "  ID is that of an execution or of one of its entries, as stuck prints it.\n"

const idWithLeadingDashHelp = "  Put -- before an ID that starts with a dash.\n"

const stdinHelp = "  The argument - reads the IDs from standard input, one per line.\n"

const stdinJSONHelp = "  With - as JSON, it reads the JSON from standard input.\n"

const dryRunHelp = "  Without -yes, this is a dry run that changes nothing.\n"

// printHelp prints the help of the subcommand args[1], or the overview if there is no such argument.
func (a *app) printHelp(args []string) error {
	switch {
	case len(args) < 2 || slices.Contains([]string{"help", "-h", "-help", "--help"}, args[1]):
		_, err := io.WriteString(a.stdout, overviewHelp())
		return err
	case args[1] == "all":
		a.printCommandSummaries()
		return nil
	}
	cmd := findSubcommand(args[1])
	if cmd == nil {
		return unknownCommandError(args[1])
	}
	cmd, _ = a.line.applySecondWord(cmd, args[2:])
	fmt.Fprintf(a.stdout, "mongostore %s\n\n  %s\n", joinWords([]string{cmd.name, cmd.argsSynopsis}), wrapText(strings.ToUpper(cmd.summary[:1])+cmd.summary[1:]+".", "  "))
	fmt.Fprint(a.stdout, subcommandHelpDetails[cmd.name])
	if cmd.maxArgs < 0 {
		fmt.Fprint(a.stdout, stdinHelp)
	}
	if cmd.changesData() {
		fmt.Fprint(a.stdout, dryRunHelp)
	}
	printedHeading := false
	cmd.ownFlags().VisitAll(func(f *flag.Flag) {
		if !printedHeading {
			fmt.Fprintln(a.stdout, "\nFlags:")
			printedHeading = true
		}
		value, description := flag.UnquoteUsage(f)
		const width = 18
		synopsis, indent := joinWords([]string{"-" + f.Name, value}), strings.Repeat(" ", width+3)
		if len(synopsis) > width {
			synopsis += "\n" + indent[1:]
		}
		fmt.Fprintf(a.stdout, "  %-*s %s\n", width, synopsis, wrapText(description, indent))
	})
	fmt.Fprintln(a.stdout, "\nSee `mongostore help` for global flags and exit codes.")
	return nil
}

// joinWords joins words with spaces, and trims leading and trailing white space.
func joinWords(words []string) string { return strings.TrimSpace(strings.Join(words, " ")) }
