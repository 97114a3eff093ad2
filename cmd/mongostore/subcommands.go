package main

import (
	"context"
	"flag"
	"slices"
	"strings"
)

// subcommands lists every subcommand, in the order that shell completion and the help use. The code of a subcommand must read app.commands
// instead of this variable, to avoid an initialization cycle.
var subcommands = []subcommand{
	doctorCmd,
	statsCmd,
	stuckCmd,
	showCmd,
	traceCmd,
	listCmd,
	deadCmd,
	limitsCmd,
	schedulesCmd,
	streamCmd,
	monitorCmd,
	watchCmd,

	requeueCmd,
	discardCmd,
	buryCmd,
	retryCmd,
	interruptCmd,
	pauseCmd,
	resumeCmd,
	repairCmd,
	deleteCmd,
	purgeCmd,
	retireCmd,
	setupCmd,
	afterRestoreCmd,
	startCmd,
	signalCmd,
	cancelCmd,
	terminateCmd,
	redoCmd,
	rewindCmd,
	resolveCmd,
	backdateCmd,
	discardSignalsCmd,
	limitsSetCmd,
	limitsRepairCmd,
	schedulesRestartCmd,
	eraseCmd,
	acceptCmd,

	versionCmd,
	completionCmd,
}

// subcommand holds all facts about one subcommand. Each is declared beside its code, and listed in subcommands.
type subcommand struct {
	name         string   // one word, or two if the first is also a subcommand, such as "limits set"
	argsSynopsis string   // positional arguments as the help shows them, such as "ID"
	minArgs      int      // the number of required arguments
	maxArgs      int      // negative means any number of IDs, which "-" reads from standard input
	argChoices   []string // the arguments that a shell completes, if they are a fixed set

	defineFlags func(*flag.FlagSet) commandFunc // defines the subcommand's own flags, and returns the function that runs it

	// These three also select the group in the help; see commandGroups.
	changesData   bool // it is a dry run without -yes, and its command line is checked more strictly
	impliesFlow   bool // it works only on workflow runs, or their limits or schedules
	needsNoServer bool // it never connects

	pausesKinds           bool // its -definition implies -flow, and its -handler implies -outbox
	assumesNoStore        bool // it creates a store, or covers all of them, so selectOnlyStore does not apply
	assumesSoleStore      bool // selectOnlyStore applies only if no other store exists
	opensBothStores       bool // it uses both -prefix and -outbox-prefix, so neither causes a warning
	triesQueuesIfNotFound bool // if its store or ID does not exist, it is repeated on each queue to suggest -flow or -queue
	triesQueuesIfEmpty    bool // likewise if its listing is empty

	summary       string // one line for "help all", in lower case and without a period
	extraArgsHint string // optional advice after the error for too many arguments
	help          string // optional lines after the summary, each indented by two spaces and at most 80 columns wide
}

// commandFunc runs a subcommand after its flags have been parsed.
type commandFunc func(ctx context.Context, a *app, args []string) error

// ownFlags returns the subcommand's flags, without the global ones.
func (c *subcommand) ownFlags() *flag.FlagSet {
	flags := flag.NewFlagSet(c.name, flag.ContinueOnError)
	c.defineFlags(flags)
	return flags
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
