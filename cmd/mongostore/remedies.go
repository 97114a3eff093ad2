package main

import "strings"

// remedySubcommands change data, and do so only with -yes.
var remedySubcommands = []subcommand{
	{"requeue", "[ENTRY...]", 0, -1, "requeue dead letters for delivery, selected by ID or by cause", requeueCommand},
	{"discard", "[ENTRY...]", 0, -1, "remove dead letters permanently, selected by ID or by cause", discardCommand},
	{"bury", "ENTRY...", 1, -1, "dead-letter pending entries, which unblocks the entries behind them", buryCommand},
	{"retry", "[ID...]", 0, -1, "retry failing work now instead of after its backoff", retryCommand},
	{"interrupt", "ID...", 1, -1, "revoke the lease of a hung handler, so that its entry is retried", interruptCommand},
	{"pause", "ID...", 1, -1, "stop delivering the entries of executions until they are resumed", pauseCommand},
	{"resume", "ID...", 1, -1, "end the pause of executions, or continue workflow runs", resumeCommand},
	{"repair", "[ID...]", 0, -1, "repair damaged executions", repairCommand},
	{"delete", "ID...", 1, -1, "delete executions permanently, with their undelivered entries", deleteCommand},
	{"purge", "", 0, 0, "delete old finished executions or outbox deliveries", purgeCommand},
	{"setup", "", 0, 0, "create the collections and indexes of a store, and optionally shard it", setupCommand},
	{"after-restore", "", 0, 0, "keep a restored database from reusing entry IDs or repeating effects", afterRestoreCommand},
	{"start", "WORKFLOW ID [JSON]", 2, 3, "start a workflow run", startCommand},
	{"signal", "RUN NAME [JSON]", 2, 3, "send a signal to a workflow run", signalCommand},
	{"cancel", "RUN...", 1, -1, "ask workflow runs to stop, which lets them undo their effects", cancelCommand},
	{"terminate", "RUN...", 1, -1, "make workflow runs fail at once, without undoing their effects", terminateCommand},
	{"rewind", "RUN CHECKPOINT", 2, 2, "make a paused run repeat a checkpoint and all later ones", rewindCommand},
	{"resolve", "RUN CALL [JSON]", 2, 3, "store the outcome of a paused run's pending step or undo", resolveCommand},
	{"backdate", "RUN NAME TIME", 3, 3, "make a paused run's unread signals count as sent earlier", backdateCommand},
	{"discard-signals", "RUN NAME", 2, 2, "drop a run's unread signals with one name", discardSignalsCommand},
	{"limits set", "NAME", 1, 1, "override the total quota of a limit, or the quota of one key", setLimitCommand},
	{"limits repair", "NAME", 1, 1, "repair a damaged limit, and restore its holders from the runs", repairLimitCommand},
	{"schedules restart", "NAME", 1, 1, "continue a schedule that was cancelled or terminated", restartScheduleCommand},
	{"erase", "RUN...", 1, -1, "delete finished workflow runs with all their descendants", eraseCommand},
}

// impliesFlow reports whether the subcommand works only on workflow runs, or their limits or schedules.
func (c *subcommand) impliesFlow() bool {
	return strings.HasPrefix(c.argsSynopsis, "RUN") || c.name == "start" ||
		strings.HasPrefix(c.name, "limits") || strings.HasPrefix(c.name, "schedules")
}
