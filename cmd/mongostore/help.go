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
%sGlobal flags (the first two are needed only if several stores are in use):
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
	var inspect, change, runs, other []subcommand
	for _, c := range subcommands {
		switch {
		case c.needsNoServer:
			other = append(other, c)
		case c.impliesFlow:
			runs = append(runs, c)
		case c.changesData:
			change = append(change, c)
		default:
			inspect = append(inspect, c)
		}
	}
	return []commandGroup{{"Inspect", inspect}, {"Change", change}, {"Runs", runs}, {"Other", other}}
}

func overviewHelp() string {
	var groups strings.Builder
	for _, g := range commandGroups() {
		const noBreak = "\u00a0" // keeps a name of two words on one line
		names := strings.ReplaceAll(strings.Join(subcommandNames(g.commands), ",\n"), " ", noBreak)
		fmt.Fprintf(&groups, "  %-8s %s\n", g.title, strings.ReplaceAll(wrapText(names, strings.Repeat(" ", 11)), noBreak, " "))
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
	fmt.Fprint(a.stdout, cmd.help)
	if cmd.maxArgs < 0 {
		fmt.Fprint(a.stdout, stdinHelp)
	}
	if cmd.changesData {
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
		synopsis := joinWords([]string{"-" + f.Name, value})
		indent := strings.Repeat(" ", width+3)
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
