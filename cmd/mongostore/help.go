package main

import (
	"flag"
	"fmt"
	"io"
	"strings"
)

// overview is one screen of 24 lines, with the usual way first.
const overview = `mongostore shows and mends what the Go package of that name keeps in MongoDB.

  export MONGOSTORE_URI=mongodb://localhost:27017 MONGOSTORE_DB=shop
  mongostore doctor               what is wrong here, and what to do about it
  mongostore stuck                what fails or hangs, with the last error
  mongostore show ID              one execution: why it waits, what it owes
  mongostore dead -causes         what was given up, by cause
  mongostore requeue -cause TEXT  tries that again, once the cause is mended
  mongostore watch                counts every 2 s, to see it drain

  Also: stats, list, trace ID, bury ENTRY, purge, and help COMMAND.

Flags of all commands:
  -outbox  about the events of package outbox, and not about executions
  -json    for scripts: one JSON value a line
  -yes     do it; without it, what writes says only what it would do
  -uri, -db, -prefix, -outbox-prefix
           where it is; or MONGOSTORE_URI, _DB, _PREFIX, _OUTBOX_PREFIX

Exit codes: 0 done, 1 something is wrong, 2 wrong command line, 3 not found,
  4 server away or refuses, 5 nothing changed without -yes, 130 stopped.
`

// more is what the help of a command says beside what it does, and its flags.
var more = map[string]string{
	"show":    behindDashes,
	"trace":   behindDashes,
	"list":    "  For example: mongostore list -label customer=bob\n",
	"requeue": withoutYes,
	"bury":    withoutYes,
	"purge":   withoutYes,
	"watch": `
  PENDING      owe something, now or later: a timer may be set for next week
  DUE          can be delivered now; OLDEST: how long the first has waited
  LEASED       are being delivered; with -outbox it is PROCESSING
  BACKING_OFF  failed, and wait for the next try
  WAITING      with -outbox: wait behind another event of their key
  DEAD         were given up

  All is delivered when PENDING and DEAD are 0, and with -outbox PROCESSING too.
`,
}

const behindDashes = "  An ID that begins with - goes behind --, which ends the flags.\n"

const withoutYes = "  Without -yes it only says what it would do.\n"

// help shows the overview, or that of one command.
func (a *app) help(args []string) error {
	if len(args) < 2 {
		_, err := io.WriteString(a.out, overview)
		return err
	}
	cmd := named(args[1])
	if cmd == nil {
		return usage("there is no such command; `mongostore help` lists them")
	}
	fmt.Fprintf(a.out, "mongostore %s\n\n  %s.\n", join([]string{cmd.name, cmd.args}), strings.ToUpper(cmd.does[:1])+cmd.does[1:])
	fmt.Fprint(a.out, more[cmd.name])
	flags := flag.NewFlagSet(cmd.name, flag.ContinueOnError)
	cmd.flags(flags)
	some := false
	flags.VisitAll(func(f *flag.Flag) {
		if !some {
			fmt.Fprintln(a.out, "\nFlags, beside those of all commands:")
			some = true
		}
		value, does := flag.UnquoteUsage(f)
		fmt.Fprintf(a.out, "  %-18s %s\n", join([]string{"-" + f.Name, value}), wrapped(does, strings.Repeat(" ", 21)))
	})
	fmt.Fprintln(a.out, "\n`mongostore help` has the flags of all commands and the exit codes.")
	return nil
}

// join puts spaces between what is not empty.
func join(words []string) string { return strings.TrimSpace(strings.Join(words, " ")) }
