package main

import (
	"context"
	"errors"
	"flag"
	"io"
	"slices"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

// app holds the global flags and the connection of one invocation.
type app struct {
	environment
	uri, db, prefix, outboxPrefix string

	usesDefaultDB bool // neither -db, MONGOSTORE_DB nor the URI names a database
	outbox        bool // operate on the outbox store instead of the execution store
	json          bool
	yes           bool

	client        *mongo.Client
	store         *mongostore.Store // the execution store; nil until opened
	deleteCounter deleteCounter
}

// command describes a subcommand.
type command struct {
	name        string
	args        string // argument synopsis for the help
	minArgs     int
	maxArgs     int // negative means unlimited
	summary     string
	defineFlags func(*flag.FlagSet) action
}

// action runs a subcommand after its flags have been parsed.
type action func(ctx context.Context, a *app, args []string) error

var commands = []command{
	{"doctor", "", 0, 0, "check for common problems and suggest fixes", doctorCommand},
	{"stats", "", 0, 0, "count pending, failing and dead-lettered entries", statsCommand},
	{"stuck", "", 0, 0, "list failing and long-running entries with their last error", stuckCommand},
	{"show", "ID", 1, 1, "show an execution: why it is waiting, its pending entries and its state", showCommand},
	{"trace", "ID", 1, 1, "show the timeline of an execution", traceCommand},
	{"list", "", 0, 0, "list executions by status, definition, parent or labels", listCommand},
	{"dead", "", 0, 0, "list dead letters", deadCommand},
	{"requeue", "[ENTRY...]", 0, -1, "requeue dead letters for delivery, selected by ID or by cause", requeueCommand},
	{"bury", "ENTRY...", 1, -1, "dead-letter pending entries, which unblocks the entries behind them", buryCommand},
	{"purge", "", 0, 0, "delete old finished executions or outbox deliveries", purgeCommand},
	{"watch", "", 0, 0, "print counts periodically to follow a backlog", watchCommand},
}

// run parses the command line and runs the subcommand.
func (a *app) run(ctx context.Context, args []string) error {
	a.uri, a.db = a.getenv("MONGOSTORE_URI"), a.getenv("MONGOSTORE_DB")
	a.prefix, a.outboxPrefix = a.getenv("MONGOSTORE_PREFIX"), a.getenv("MONGOSTORE_OUTBOX_PREFIX")
	globalFlags := a.globalFlagSet("mongostore")
	if err := globalFlags.Parse(args); err != nil {
		return a.handleUsageError(err, nil)
	}
	args = globalFlags.Args()
	if len(args) == 0 || args[0] == "help" {
		return a.printHelp(args)
	}
	cmd := findCommand(args[0])
	if cmd == nil {
		return usageErrorf("unknown command; see `mongostore help`") // do not echo the argument: it may be a connection string
	}
	flags := a.globalFlagSet(cmd.name)
	act := cmd.defineFlags(flags)
	args, err := parseInterleaved(flags, args[1:])
	if err == nil {
		err = a.validateArgs(cmd, flags, args)
	}
	if err != nil {
		return a.handleUsageError(err, cmd)
	}
	return act(ctx, a, args)
}

func findCommand(name string) *command {
	if i := slices.IndexFunc(commands, func(c command) bool { return c.name == name }); i >= 0 {
		return &commands[i]
	}
	return nil
}

// globalFlagSet returns a flag set with the flags that all subcommands accept.
func (a *app) globalFlagSet(name string) *flag.FlagSet {
	flags := flag.NewFlagSet(name, flag.ContinueOnError)
	flags.SetOutput(io.Discard) // the flag package's usage text would print the URI, which may contain a password
	flags.StringVar(&a.uri, "uri", a.uri, "")
	flags.StringVar(&a.db, "db", a.db, "")
	flags.StringVar(&a.prefix, "prefix", a.prefix, "")
	flags.StringVar(&a.outboxPrefix, "outbox-prefix", a.outboxPrefix, "")
	flags.BoolVar(&a.outbox, "outbox", a.outbox, "")
	flags.BoolVar(&a.json, "json", a.json, "")
	flags.BoolVar(&a.yes, "yes", a.yes, "")
	return flags
}

// parseInterleaved parses flags that may appear anywhere before "--", and returns the positional arguments.
func parseInterleaved(flags *flag.FlagSet, args []string) (positional []string, err error) {
	for {
		if err := flags.Parse(args); err != nil {
			return nil, err
		}
		rest := flags.Args()
		parsed := len(args) - len(rest)
		if len(rest) == 0 || parsed > 0 && args[parsed-1] == "--" {
			return append(positional, rest...), nil
		}
		positional, args = append(positional, rest[0]), rest[1:]
	}
}

// storeSpecificFlags maps each flag that applies to only one store to true (outbox) or false (executions).
var storeSpecificFlags = map[string]bool{
	"execution": false, "definition": false, "parent": false, "begins": false, "label": false, "keep-while-parent-runs": false,
	"handler": true, "key": true, "type": true, "dead": true,
}

// extraArgsHints maps a subcommand without positional arguments to the hint shown when the user passes some.
var extraArgsHints = map[string]string{
	"list":  "to filter by label, use `mongostore list -label customer=bob`",
	"stuck": "to inspect one execution, use `mongostore show ID`",
	"dead":  "to inspect one execution, use `mongostore show ID`",
}

// validateArgs rejects flags that do not apply to the selected store, and a wrong number of arguments.
func (a *app) validateArgs(cmd *command, flags *flag.FlagSet, args []string) (err error) {
	flags.Visit(func(f *flag.Flag) {
		switch forOutbox, storeSpecific := storeSpecificFlags[f.Name]; {
		case storeSpecific && forOutbox && !a.outbox:
			err = usageErrorf("-%s requires -outbox", f.Name)
		case storeSpecific && !forOutbox && a.outbox:
			err = usageErrorf("-%s cannot be used with -outbox", f.Name)
		}
	})
	switch {
	case err != nil:
		return err
	case len(args) < cmd.minArgs:
		return usageErrorf("%s requires %s", cmd.name, cmd.args)
	case cmd.maxArgs >= 0 && len(args) > cmd.maxArgs:
		return &failure{exitUsage, "too many arguments for " + cmd.name, extraArgsHints[cmd.name]}
	}
	return nil
}

// handleUsageError prints the help for -h. Otherwise it returns err with a pointer to the help.
func (a *app) handleUsageError(err error, cmd *command) error {
	args := []string{"help"}
	if cmd != nil {
		args = append(args, cmd.name)
	}
	if errors.Is(err, flag.ErrHelp) {
		return a.printHelp(args)
	}
	return usageErrorf("%s; see `mongostore %s`", err, joinWords(args))
}
