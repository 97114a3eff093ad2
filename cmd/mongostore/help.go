package main

import (
	"flag"
	"fmt"
	"io"
	"strings"
)

// overviewHelp must fit on an 80x24 terminal. It lists the commands in the order of a typical diagnosis.
const overviewHelp = `mongostore inspects and repairs the MongoDB data of the mongostore Go library.

  export MONGOSTORE_URI=mongodb://localhost:27017 MONGOSTORE_DB=shop
  mongostore doctor               check for problems and suggest fixes
  mongostore stuck                list failing or hung entries with their errors
  mongostore show ID              show an execution and why it is waiting
  mongostore dead -causes         count dead letters by cause
  mongostore requeue -cause TEXT  retry dead letters after fixing the cause
  mongostore watch                print counts every 2 s to follow a backlog

  Other commands: stats, list, trace ID, bury ENTRY, purge, help COMMAND.
  For workflow runs: signal RUN NAME, cancel RUN, terminate RUN, resume RUN.

Global flags:
  -outbox  operate on the events of package outbox instead of executions
  -flow    operate on workflow runs; -queue NAME selects a named queue
  -json    print one JSON value per line
  -yes     apply changes; without it, a command that changes data is a dry run
  -uri, -db, -prefix, -outbox-prefix
           where the data is; or set MONGOSTORE_URI, _DB, _PREFIX,
           _OUTBOX_PREFIX and _QUEUE

Exit codes: 0 success, 1 problem found, 2 usage error, 3 not found,
  4 server error or unavailable, 5 dry run (no -yes), 130 interrupted.
`

var subcommandHelpDetails = map[string]string{
	"show":    idWithLeadingDashHelp,
	"trace":   idWithLeadingDashHelp,
	"list":    "  Example: mongostore list -label customer=bob\n",
	"requeue": dryRunHelp,
	"bury":    dryRunHelp,
	"purge":   dryRunHelp,
	"signal": `  JSON is the payload, by default null. Put -- before a negative number.
  A payload that does not fit the workflow's type blocks the run.
  Example: mongostore signal order-42 approval '{"approved":true}' -yes
` + dryRunHelp,
	"cancel":    dryRunHelp,
	"terminate": dryRunHelp,
	"resume":    dryRunHelp,
	"watch": `
  PENDING      have pending entries, including timers that fire later
  DUE          can be delivered now; OLDEST is the longest time overdue
  LEASED       are being delivered; PROCESSING with -outbox
  BACKING_OFF  failed and are waiting for the next attempt
  WAITING      with -outbox: queued behind an earlier event of the same key
  DEAD         dead letters
  RETRYING     with -flow: runs with a failing step, or blocked by a bug

  Everything is delivered when PENDING and DEAD (with -outbox also PROCESSING)
  are 0.
`,
}

const idWithLeadingDashHelp = "  Put -- before an ID that starts with a dash.\n"

const dryRunHelp = "  Without -yes, this is a dry run that changes nothing.\n"

// printHelp prints the help of the subcommand args[1], or the overview if there is no such argument.
func (a *app) printHelp(args []string) error {
	if len(args) < 2 {
		_, err := io.WriteString(a.stdout, overviewHelp)
		return err
	}
	cmd := findSubcommand(args[1])
	if cmd == nil {
		return usageErrorf("unknown command; see `mongostore help`")
	}
	fmt.Fprintf(a.stdout, "mongostore %s\n\n  %s.\n", joinWords([]string{cmd.name, cmd.argsSynopsis}), strings.ToUpper(cmd.summary[:1])+cmd.summary[1:])
	fmt.Fprint(a.stdout, subcommandHelpDetails[cmd.name])
	flags := flag.NewFlagSet(cmd.name, flag.ContinueOnError)
	cmd.defineFlags(flags)
	printedHeading := false
	flags.VisitAll(func(f *flag.Flag) {
		if !printedHeading {
			fmt.Fprintln(a.stdout, "\nFlags:")
			printedHeading = true
		}
		value, description := flag.UnquoteUsage(f)
		fmt.Fprintf(a.stdout, "  %-18s %s\n", joinWords([]string{"-" + f.Name, value}), wrapText(description, strings.Repeat(" ", 21)))
	})
	fmt.Fprintln(a.stdout, "\nSee `mongostore help` for global flags and exit codes.")
	return nil
}

// joinWords joins words with spaces, and trims leading and trailing white space.
func joinWords(words []string) string { return strings.TrimSpace(strings.Join(words, " ")) }
