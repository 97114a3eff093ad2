// Mongostore is a command-line tool for operators of applications that use package mongostore, outbox or flow. It
// diagnoses problems, lists pending and failing work, requeues dead letters, and controls workflow runs.
//
//	go install ./cmd/mongostore
//	mongostore help
//
// See docs/command.md for examples, docs/command.md#exit-codes for scripts, and docs/command.md#json-output for the fields of -json.
// The sections below cover the rare cases that the manual leaves out.
//
// # Connecting and selecting a store
//
// The command reads from the primary, with a heartbeat interval of 1 s. It waits up to 10 s for a server, unless the connection string sets
// serverSelectionTimeoutMS.
//
// An empty -db, -prefix, -outbox-prefix or -queue overrides the environment variable and selects the default. An empty value usually comes
// from an unset shell variable, so the commands that change data print a warning. Of those commands, only requeue, bury and purge accept an
// empty -db.
//
// If you forget -flow, list, show and stuck may find nothing although a queue has results. They then print the command for that queue on
// stderr, leaving out any -uri.
//
// # IDs and filters
//
// An ID is printed as one word of bash, zsh, fish (3.4 or newer) and dash, in any locale. For example, an ID with a tab looks like
// "$(printf 'a\tb')". IDs are truncated after 1,000 bytes, except with -json and -ids. Other text is truncated only on a terminal.
//
// Each line of standard input is trimmed of spaces, and then unquoted if it has quotes. CRLF, blank lines and a byte order mark of UTF-8 or
// UTF-16 are accepted. A line is ambiguous if it is itself a stored ID, but trimming or unquoting would change it. The command then changes
// nothing and exits with 2. Quote that ID as -ids does: 'order-7 '.
//
// In place of an execution's ID, retry, interrupt, pause and resume accept the ID of one of its entries. If the entry is no longer pending,
// they skip it, change the other executions, and exit with 3. A run that has finished or rejects a change is skipped too, with exit code 1.
//
// Some flags, such as -status and -label, are repeatable. Giving two different values to another filter, or to a command's flag that has no
// default, is an error. For all remaining flags, the last value wins.
//
// An empty filter is an error. The exceptions are list, dead and requeue without -ids, which warn and ignore the filter.
//
// # Checks of doctor
//
//   - The check "majority" verifies that enough members are up, "process-clocks" looks for clock skew, and "forgotten" looks for entries
//     that no relay will find.
//   - Without -flow, the names of a queue's checks begin with "queue-". The checks of a store that does not exist are omitted.
//   - A direct connection to a member that is not the primary is a problem, so doctor exits with 1.
//   - The check "shards" cannot tell apart several shards that hold no data of the stores.
//   - The check "reads" can miss slow reads while the shard is receiving writes.
//   - The check "distribution" also counts the documents that a shard has moved away but not yet deleted.
//   - The check "seq-block" reads the setting that the application's last Setup or Shard recorded, and is skipped if there is no record.
//
// # Inspecting data
//
//   - stats counts long-running handlers and failing runs. watch does so only with -json.
//   - stuck -flow lists the entries first, then the failing runs, and then the other retrying runs. An undo that keeps failing appears in
//     every command as a failing step named "undo <name>".
//   - With -causes, the column LAST is the age of the newest dead letter (except with -outbox), or of the failure that began last.
//   - list -finished may read all finished executions if you combine it with other filters.
//   - list -unreached-payments finds the runs that have flow.Description.UnreachedPayments. No index supports this filter, so the server
//     reads every run that the other filters select.
//   - If the time of a commit is not stored, trace takes a time from the step. It uses the first field named at, ts, time, timestamp or
//     when, in upper or lower case, that holds a date or a Unix time in any unit. Failing that, it uses the step's first date.
//
// # Showing a run
//
// In the output of show -flow, "state" is the run's whole snapshot, and "published state" is the value of SetState. Values that need a
// custom codec are omitted. The output also has:
//
//   - The latest 20 checkpoints, or all with -json. Resolved steps and the first checkpoint after a crash are marked. A note says if a
//     rewind, ContinueAsNew or Rerun has dropped steps. The latest 20 kept periods are listed, or all with -json.
//   - The running and failed attempts, and the pending calls. The calls "start" and "deadline" stand for StartOptions.At and Timeout. The
//     children that a Select awaits are listed like other children.
//   - The number of unread signals, the rejected signals, and the latest 100 items of the stream.
//   - The oldest 20 unanswered requests, or all with -json.
//   - The time and reason of a cancellation.
//   - The unreached payments, and the first five actions in each state, or all with -json. While the run undoes its actions, the output
//     says with which status and error the run will end.
//
// # Changing data
//
//   - bury -outbox accepts the deliveries of one key in any order, and skips finished deliveries. It exits with 3 if all are finished, or
//     if it had to skip a delivery that is leased or waits for another.
//   - setup records no settings, and leaves the application's recorded settings unchanged.
//   - JSON on standard input may have up to 16 MiB. The lower limits for an input and for a signal are checked only with -yes.
//   - start -rerun keeps the pause of the run that it replaces.
//   - The -reason of cancel can have at most 1,024 bytes. A repeated cancel does not replace the reason.
//   - cancel and terminate also cancel the children that a run has started with StartChild. delete refuses a terminated parent until an
//     engine has confirmed the cancellation of those children.
//   - retry ID refuses a dead-lettered run. retry -all and retry -cause requeue the run if it was dead-lettered during a backoff.
//   - rewind and resolve print a preview first, and leave the run paused. With -json, a refused rewind still prints its result if the
//     preview has sections.
//   - A repeated signal is not an error. A repeated cancel, rewind or resolve is not counted in the result's field "done". Two concurrent
//     starts of one ID may both be counted.
//   - For repair -all, the field "found" is an estimate of the number of all executions.
package main
