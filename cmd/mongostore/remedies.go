package main

import "strings"

// remedySubcommands change data, and do so only with -yes.
var remedySubcommands = []subcommand{
	{"requeue", "[ENTRY...]", 0, -1, "requeue dead letters for delivery, selected by ID or by cause", requeueCommand},
	{"bury", "ENTRY...", 1, -1, "dead-letter pending entries, which unblocks the entries behind them", buryCommand},
	{"purge", "", 0, 0, "delete old finished executions or outbox deliveries", purgeCommand},
	{"signal", "RUN NAME [JSON]", 2, 3, "send a signal to a workflow run", signalCommand},
	{"cancel", "RUN", 1, 1, "ask a workflow run to stop, which lets it undo its effects", cancelCommand},
	{"terminate", "RUN", 1, 1, "make a workflow run fail at once, without undoing its effects", terminateCommand},
	{"resume", "RUN", 1, 1, "retry a failing, blocked, dead-lettered or failed workflow run now", resumeCommand},
}

// changesRun reports whether the subcommand works only on a workflow run, and so implies -flow.
func (c *subcommand) changesRun() bool { return strings.HasPrefix(c.argsSynopsis, "RUN") }
