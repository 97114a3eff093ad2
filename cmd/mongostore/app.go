package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"slices"
	"strings"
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

	usesDefaultDB    bool // true if no database was named by -db, MONGOSTORE_DB or the URI
	useOutbox        bool // operate on the outbox store instead of the execution store
	useFlow          bool // operate on the workflow runs of queueName
	jsonOutput       bool
	changesConfirmed bool // -yes: apply changes instead of doing a dry run
	showsVersion     bool
	countsCompleted  bool // count completed deliveries too, which is slow if the outbox has many
	guessesStatuses  bool // the application's Config.FinishedStatuses are unknown, so the defaults apply

	commands      []subcommand // the variable subcommands, which a subcommand cannot use without an initialization cycle
	line          commandLine
	uriSource     string   // the flag or variable that set uri
	warnings      []string // printed by connect, so that a usage error before then remains a single line
	stdinVariants []string // other IDs that the lines of standard input may mean; see lineVariants
	foundNothing  bool     // a listing was empty

	client         *mongo.Client
	openedStore    filterExplainer   // nil until a store is opened
	executionStore *mongostore.Store // nil until the execution store is opened
	deleteCounter  deleteCounter
	readsSecondary atomic.Bool // the connection is direct, and its server is a secondary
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

var subcommands = slices.Concat(inspectionSubcommands, remedySubcommands, toolSubcommands)

var inspectionSubcommands = []subcommand{
	{"doctor", "", 0, 0, "check for common problems and suggest fixes", doctorCommand},
	{"stats", "", 0, 0, "count pending, failing and dead-lettered entries", statsCommand},
	{"stuck", "", 0, 0, "list failing and long-running entries with their last error", listStuckEntriesCommand},
	{"show", "ID", 1, 1, "show an execution: why it is waiting, its pending entries and its state", showCommand},
	{"trace", "ID", 1, 1, "show the timeline of an execution", traceCommand},
	{"list", "", 0, 0, "list executions by status, definition, parent or labels", listCommand},
	{"dead", "", 0, 0, "list dead letters", listDeadLettersCommand},
	{"limits", "[NAME]", 0, 1, "show the limits of a queue: quotas, slots in use and waiting runs", limitsCommand},
	{"schedules", "", 0, 0, "list the schedules of a queue with their state, next time and last run", schedulesCommand},
	{"stream", "RUN", 1, 1, "print the items that the steps of a workflow run have emitted", streamCommand},
	{"monitor", "", 0, 0, "serve the web monitor, by default read-only and on loopback", monitorCommand},
	{"watch", "", 0, 0, "print counts periodically to follow a backlog", watchCommand},
}

// toolSubcommands need no server.
var toolSubcommands = []subcommand{
	{"version", "", 0, 0, "print the version of this program", versionCommand},
	{"completion", "bash|zsh|fish", 1, 1, "print a script that completes commands and flags in a shell", completionCommand},
}

// changesData reports whether the subcommand changes data. Without -yes, such a subcommand is a dry run.
func (c *subcommand) changesData() bool {
	return slices.ContainsFunc(remedySubcommands, func(r subcommand) bool { return r.name == c.name })
}

// ownFlags returns the subcommand's flags, without the global ones.
func (c *subcommand) ownFlags() *flag.FlagSet {
	flags := flag.NewFlagSet(c.name, flag.ContinueOnError)
	c.defineFlags(flags)
	return flags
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
		return a.explainFailure(ctx, unknownCommandError(words[0]))
	}
	cmd, words = a.line.applySecondWord(cmd, words[1:])
	return a.explainFailure(ctx, a.runSubcommand(ctx, cmd, words))
}

func (a *app) readEnvironment() {
	a.uriSource = "MONGOSTORE_URI"
	if a.getenv(a.uriSource) == "" {
		a.uriSource = "MONGODB_URI"
	}
	a.uri, a.dbName = a.getenv(a.uriSource), a.getenv("MONGOSTORE_DB")
	a.configPrefix, a.outboxPrefix = a.getenv("MONGOSTORE_PREFIX"), a.getenv("MONGOSTORE_OUTBOX_PREFIX")
	a.queueName = a.getenv("MONGOSTORE_QUEUE")
}

func (a *app) runSubcommand(ctx context.Context, cmd *subcommand, words []string) error {
	a.line.cmd, a.line.flags = cmd, a.globalFlagSet(cmd.name)
	act := cmd.defineFlags(a.line.flags)
	_, err := a.line.parse(words)
	if err == nil && a.showsVersion {
		return a.printVersion()
	}
	if err == nil {
		err = cmp.Or(a.selectQueue(cmd), a.validateArgs(cmd, a.line.flags, a.line.args), a.validateIDsFlag(), a.checkEmptyFilters(), a.checkStoreSelection())
	}
	if err != nil {
		return a.printHelpOrWrapUsageError(err, cmd)
	}
	args, err := a.argsWithStdinIDs(ctx)
	if err != nil {
		return err
	}
	err = act(ctx, a, args)
	a.noteQueuesWithResults(ctx, act, err)
	return err
}

// unknownCommandError does not repeat name in the error, because a misplaced argument may be a connection string with a password.
func unknownCommandError(name string) error {
	if near := nearestName(name, append(subcommandNames(subcommands), "help")); near != "" {
		return usageErrorf("unknown command (did you mean %s?); see `mongostore help`", near)
	}
	return usageErrorf("unknown command; see `mongostore help`")
}

func subcommandNames(all []subcommand) (names []string) {
	for _, c := range all {
		names = append(names, c.name)
	}
	return names
}

func findSubcommand(name string) *subcommand {
	if i := slices.IndexFunc(subcommands, func(c subcommand) bool { return c.name == name }); i >= 0 {
		return &subcommands[i]
	}
	return nil
}

// secondWords returns the words that can follow first in the name of a subcommand, such as "set" for "limits".
func secondWords(all []subcommand, first string) (words []string) {
	for _, c := range all {
		if second, ok := strings.CutPrefix(c.name, first+" "); ok {
			words = append(words, second)
		}
	}
	return words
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
	"execution": false, "definition": false, "parent": false, "begins": false, "label": false, "keep-while-parent-runs": false,
	"paused": false, "finished": false, "unreached-payments": false, "restored": false, "period": false, "key-of": false,
	"handler": true, "key": true, "type": true, "dead": true,
}

// extraArgsHints holds, by subcommand name, the hint to print if the user passes unexpected arguments.
var extraArgsHints = map[string]string{
	"list":  "to filter, use `mongostore list -begins order-10` or `mongostore list -label customer=bob`",
	"stuck": "to inspect one execution, use `mongostore show ID`",
	"dead":  "to inspect one execution, use `mongostore show ID`",
	"purge": "quote the age or write it as one word, such as -older 90d",

	"rewind":     "quote the checkpoint's name, such as 'step tax'",
	"resolve":    "quote the call's name, such as 'step tax', and the JSON",
	"limits":     "to change a limit, use `mongostore limits set` or `mongostore limits repair`",
	"limits set": "to select a key, use -key KEY",
	"schedules":  "to continue a stopped schedule, use `mongostore schedules restart NAME`",
}

// validateArgs rejects flags that do not apply to the selected store, and a wrong number of arguments.
func (a *app) validateArgs(cmd *subcommand, flags *flag.FlagSet, args []string) (err error) {
	flags.Visit(func(f *flag.Flag) {
		switch forOutbox, storeSpecific := isOutboxOnlyFlag[f.Name]; {
		case cmd.impliesFlow(): // a subcommand for runs may reuse a name: the -key of signal does not need -outbox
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

// checkEmptyFilters rejects a filter whose value is empty. Otherwise `discard -execution order-7 -cause "$CAUSE"` with an unset variable
// would discard all dead letters of order-7. The subcommands list, dead and requeue only warn, unless -ids is set, because earlier releases
// let scripts pass optional filters to them in this way.
func (a *app) checkEmptyFilters() (err error) {
	rejects := !slices.Contains([]string{"list", "dead", "requeue"}, a.line.cmd.name) || a.line.isSet("ids")
	a.line.flags.Visit(func(f *flag.Flag) {
		switch value := a.line.given[f.Name]; {
		case !isFilter(f):
		case rejects && trimBlank(value) == "":
			err = usageErrorf("-%s must not be empty", f.Name)
		case value == "":
			a.warnings = append(a.warnings, "-"+f.Name+" is empty, so it is ignored")
		}
	})
	return err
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
