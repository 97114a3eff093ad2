package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"sync/atomic"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

// app holds the global flags and the MongoDB connection of one invocation of the program.
type app struct {
	processEnvironment
	uri, dbName, outboxPrefix, queueName string

	configPrefix string // the application's Config.Prefix
	names        collectionNames

	useOutbox        bool // operate on the outbox store instead of the execution store
	useFlow          bool // operate on the workflow runs of queueName
	jsonOutput       bool
	changesConfirmed bool // -yes: apply changes instead of doing a dry run
	showsVersion     bool
	countsCompleted  bool // count completed deliveries too, which is slow if the outbox has many
	guessesStatuses  bool // the application's Config.FinishedStatuses are unknown, so the defaults apply

	skipsDisputedStatuses bool     // the execution store treats a status on which Setup calls disagree as unfinished
	skippedStatuses       []string // those statuses, once the store is open

	impliedFlag            string // the flag that selectOnlyStore has applied, if any
	mustNameExecutionStore bool   // a suggested command needs -flow=false to select the execution store

	commands     []subcommand // same as the package variable subcommands; a subcommand that used that would cause an initialization cycle
	line         commandLine
	uriSource    string   // the flag or variable that set uri
	warnings     []string // printed by connect, so that a usage error before then remains a single line
	foundNothing bool     // a listing was empty

	client         *mongo.Client
	connectErr     error             // of the first try to connect and to find the store
	executionStore *mongostore.Store // nil until the execution store is opened
	deleteCounter  deleteCounter
	readsSecondary atomic.Bool // the connection is direct, and its server is a secondary
}

func (a *app) runCommandLine(ctx context.Context, words []string) error {
	a.readEnvironment()
	a.commands = subcommands
	a.line = commandLine{flags: a.globalFlagSet("mongostore"), given: map[string]string{}}
	words, err := a.line.parse(restoreWords(words))
	switch {
	case err != nil:
		return a.printHelpOrWrapUsageError(err, nil)
	case a.showsVersion:
		return a.printVersion()
	case len(words) == 0 || words[0] == "help":
		return a.printHelp(words)
	}
	cmd := findSubcommand(words[0])
	if cmd == nil {
		return unknownCommandError(words[0])
	}
	cmd, words = a.line.applySecondWord(cmd, words[1:])
	return a.runSubcommand(ctx, cmd, words)
}

func (a *app) readEnvironment() {
	a.uriSource = "MONGOSTORE_URI"
	if a.getenv(a.uriSource) == "" {
		a.uriSource = "MONGODB_URI"
	}
	a.uri = a.getenv(a.uriSource)
	a.dbName = a.getenv("MONGOSTORE_DB")
	a.configPrefix = a.getenv("MONGOSTORE_PREFIX")
	a.outboxPrefix = a.getenv("MONGOSTORE_OUTBOX_PREFIX")
	a.queueName = a.getenv("MONGOSTORE_QUEUE")
}

func (a *app) runSubcommand(ctx context.Context, cmd *subcommand, words []string) error {
	a.line.flags = a.globalFlagSet(cmd.name)
	a.line.cmd = cmd
	act := cmd.defineFlags(a.line.flags)
	_, err := a.line.parse(words)
	if err == nil && a.showsVersion {
		return a.printVersion()
	}
	if err == nil {
		err = cmp.Or(a.line.rejectBlankFlags(), a.selectQueue(cmd), validateArgCount(cmd, a.line.args), a.validateIDsFlag())
	}
	if err == nil {
		a.selectOnlyStore(ctx)
		err = a.validateStoreFlags(a.useOutbox)
	}
	if err != nil {
		return a.printHelpOrWrapUsageError(err, cmd)
	}
	a.warnOfUnintendedStore()
	args, err := a.argsWithStdinIDs(ctx)
	if err != nil {
		return err
	}
	err = act(ctx, a, args)
	a.noteQueuesWithResults(ctx, act, err)
	return a.nameStoreWithID(ctx, args, err)
}

// unknownCommandError does not repeat name in the error, because a misplaced argument may be a connection string with a password.
func unknownCommandError(name string) error {
	if near := nearestName(name, append(subcommandNames(subcommands), "help")); near != "" {
		return usageErrorf("unknown command (did you mean %s?); see `mongostore help`", near)
	}
	return usageErrorf("unknown command; see `mongostore help`")
}

func (a *app) globalFlagSet(name string) *flag.FlagSet {
	flags := flag.NewFlagSet(name, flag.ContinueOnError)
	flags.StringVar(&a.uri, "uri", a.uri, "")
	flags.StringVar(&a.dbName, "db", a.dbName, "")
	flags.StringVar(&a.configPrefix, "prefix", a.configPrefix, "")
	flags.StringVar(&a.outboxPrefix, "outbox-prefix", a.outboxPrefix, "")
	flags.BoolVar(&a.useOutbox, "outbox", a.useOutbox, "")
	flags.BoolVar(&a.jsonOutput, "json", a.jsonOutput, "")
	flags.BoolVar(&a.changesConfirmed, "yes", a.changesConfirmed, "")
	flags.BoolVar(&a.showsVersion, "version", a.showsVersion, "")
	a.defineQueueFlags(flags)
	return flags
}

// isOutboxOnlyFlag maps a flag name to true if the flag needs -outbox, and to false if the flag cannot be
// used with -outbox. Flags that work either way are not listed.
var isOutboxOnlyFlag = map[string]bool{
	"execution": false, "definition": false, "parent": false, "begins": false, "label": false,
	"paused": false, "finished": false, "restored": false, "period": false, "key-of": false,
	"handler": true, "key": true, "type": true, "dead": true,
}

// validateStoreFlags rejects flags that do not apply to the outbox, or to the other stores.
func (a *app) validateStoreFlags(useOutbox bool) (err error) {
	a.line.flags.Visit(func(f *flag.Flag) {
		switch forOutbox, storeSpecific := isOutboxOnlyFlag[f.Name]; {
		case a.line.cmd.impliesFlow: // a subcommand for runs may reuse a name: the -key of signal does not need -outbox
		case storeSpecific && forOutbox && !useOutbox:
			err = usageErrorf("-%s requires -outbox", f.Name)
		case storeSpecific && !forOutbox && useOutbox:
			err = usageErrorf("-%s cannot be used with -outbox", f.Name)
		}
	})
	return err
}

func validateArgCount(cmd *subcommand, args []string) error {
	switch {
	case len(args) < cmd.minArgs:
		return usageErrorf("%s requires %s", cmd.name, cmd.argsSynopsis)
	case cmd.maxArgs >= 0 && len(args) > cmd.maxArgs:
		return &exitError{exitUsage, "too many arguments for " + cmd.name, cmd.extraArgsHint}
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
