package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"io"
	"slices"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

// app holds the global flags and the MongoDB connection of one run of the program.
type app struct {
	processEnvironment
	uri, dbName, collectionPrefix, outboxPrefix string

	// configPrefix is the application's Config.Prefix. If a queue is selected, collectionPrefix extends it.
	configPrefix, queueName string

	usesDefaultDB    bool // true if no database was named by -db, MONGOSTORE_DB or the URI
	useOutbox        bool // operate on the outbox store instead of the execution store
	useFlow          bool // operate on the workflow runs of queueName
	jsonOutput       bool
	changesConfirmed bool // -yes: apply changes instead of doing a dry run

	client         *mongo.Client
	executionStore *mongostore.Store // nil until the execution store is opened
	deleteCounter  deleteCounter
}

type subcommand struct {
	name         string
	argsSynopsis string // positional arguments as the help shows them, such as "ID"
	minArgs      int
	maxArgs      int // negative means unlimited
	summary      string
	defineFlags  func(*flag.FlagSet) commandFunc
}

// commandFunc runs a subcommand after its flags have been parsed.
type commandFunc func(ctx context.Context, a *app, args []string) error

var subcommands = slices.Concat(inspectionSubcommands, remedySubcommands)

var inspectionSubcommands = []subcommand{
	{"doctor", "", 0, 0, "check for common problems and suggest fixes", doctorCommand},
	{"stats", "", 0, 0, "count pending, failing and dead-lettered entries", statsCommand},
	{"stuck", "", 0, 0, "list failing and long-running entries with their last error", listStuckEntriesCommand},
	{"show", "ID", 1, 1, "show an execution: why it is waiting, its pending entries and its state", showCommand},
	{"trace", "ID", 1, 1, "show the timeline of an execution", traceCommand},
	{"list", "", 0, 0, "list executions by status, definition, parent or labels", listCommand},
	{"dead", "", 0, 0, "list dead letters", listDeadLettersCommand},
	{"monitor", "", 0, 0, "serve the web monitor, by default read-only and on loopback", monitorCommand},
	{"watch", "", 0, 0, "print counts periodically to follow a backlog", watchCommand},
}

func (a *app) runCommandLine(ctx context.Context, args []string) error {
	a.uri, a.dbName = a.getenv("MONGOSTORE_URI"), a.getenv("MONGOSTORE_DB")
	a.collectionPrefix, a.outboxPrefix = a.getenv("MONGOSTORE_PREFIX"), a.getenv("MONGOSTORE_OUTBOX_PREFIX")
	a.queueName = a.getenv("MONGOSTORE_QUEUE")
	globalFlags := a.globalFlagSet("mongostore")
	if err := globalFlags.Parse(args); err != nil {
		return a.printHelpOrWrapUsageError(err, nil)
	}
	args = globalFlags.Args()
	if len(args) == 0 || args[0] == "help" {
		return a.printHelp(args)
	}
	cmd := findSubcommand(args[0])
	if cmd == nil {
		return usageErrorf("unknown command; see `mongostore help`") // do not echo the argument: it may be a connection string
	}
	flags := a.globalFlagSet(cmd.name)
	act := cmd.defineFlags(flags)
	args, err := parseInterleavedFlags(flags, args[1:])
	if err == nil {
		err = cmp.Or(a.selectQueue(cmd), a.validateArgs(cmd, flags, args))
	}
	if err != nil {
		return a.printHelpOrWrapUsageError(err, cmd)
	}
	return act(ctx, a, args)
}

func findSubcommand(name string) *subcommand {
	if i := slices.IndexFunc(subcommands, func(c subcommand) bool { return c.name == name }); i >= 0 {
		return &subcommands[i]
	}
	return nil
}

func (a *app) globalFlagSet(name string) *flag.FlagSet {
	flags := flag.NewFlagSet(name, flag.ContinueOnError)
	flags.SetOutput(io.Discard) // the flag package's usage text would print the URI, which may contain a password
	flags.StringVar(&a.uri, "uri", a.uri, "")
	flags.StringVar(&a.dbName, "db", a.dbName, "")
	flags.StringVar(&a.collectionPrefix, "prefix", a.collectionPrefix, "")
	flags.StringVar(&a.outboxPrefix, "outbox-prefix", a.outboxPrefix, "")
	flags.BoolVar(&a.useOutbox, "outbox", a.useOutbox, "")
	flags.BoolVar(&a.jsonOutput, "json", a.jsonOutput, "")
	flags.BoolVar(&a.changesConfirmed, "yes", a.changesConfirmed, "")
	a.defineQueueFlags(flags)
	return flags
}

// parseInterleavedFlags parses flags that may appear anywhere before "--", and returns the positional arguments.
func parseInterleavedFlags(flags *flag.FlagSet, args []string) (positional []string, err error) {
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

// isOutboxOnlyFlag maps a flag name to true if the flag needs -outbox, and to false if the flag cannot be
// used with -outbox. Flags that work either way are not listed.
var isOutboxOnlyFlag = map[string]bool{
	"execution": false, "definition": false, "parent": false, "begins": false, "label": false, "keep-while-parent-runs": false,
	"handler": true, "key": true, "type": true, "dead": true,
}

// extraArgsHints holds, by subcommand name, the hint to print if the user passes unexpected arguments.
var extraArgsHints = map[string]string{
	"list":  "to filter by label, use `mongostore list -label customer=bob`",
	"stuck": "to inspect one execution, use `mongostore show ID`",
	"dead":  "to inspect one execution, use `mongostore show ID`",
}

// validateArgs rejects flags that do not apply to the selected store, and a wrong number of arguments.
func (a *app) validateArgs(cmd *subcommand, flags *flag.FlagSet, args []string) (err error) {
	flags.Visit(func(f *flag.Flag) {
		switch forOutbox, storeSpecific := isOutboxOnlyFlag[f.Name]; {
		case cmd.changesRun(): // the -key of signal is not the -key of list
		case storeSpecific && forOutbox && !a.useOutbox:
			err = usageErrorf("-%s requires -outbox", f.Name)
		case storeSpecific && !forOutbox && a.useOutbox:
			err = usageErrorf("-%s cannot be used with -outbox", f.Name)
		}
	})
	switch {
	case err != nil:
		return err
	case len(args) < cmd.minArgs:
		return usageErrorf("%s requires %s", cmd.name, cmd.argsSynopsis)
	case cmd.maxArgs >= 0 && len(args) > cmd.maxArgs:
		return &exitError{exitUsage, "too many arguments for " + cmd.name, extraArgsHints[cmd.name]}
	}
	return nil
}

// printHelpOrWrapUsageError prints the help if err is flag.ErrHelp. Otherwise it adds "see mongostore help" to err.
func (a *app) printHelpOrWrapUsageError(err error, cmd *subcommand) error {
	args := []string{"help"}
	if cmd != nil {
		args = append(args, cmd.name)
	}
	if errors.Is(err, flag.ErrHelp) {
		return a.printHelp(args)
	}
	return usageErrorf("%s; see `mongostore %s`", err, joinWords(args))
}
