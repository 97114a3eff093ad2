// Package flowmodel has seeded model tests of package flow, which use its public API on a replica set.
//
// A scenario generates random workflows, and applies random operations to their runs, to three engines and to a fake
// clock. Only one engine is active at a time. An engine can stall, which stops all its steps and commands until a
// later operation releases it, so that no verdict depends on the machine's speed.
//
// # Workflows
//
// TestModel generates workflows of steps, transactions, waits, branches, children and ContinueAsNew. It signals, cancels, terminates,
// deletes, resumes, pauses, interrupts and expires runs. It also stalls and stops engines, and deploys code that adds or removes calls.
// It checks that:
//
//   - each transaction is applied once, and no engine repeats a step whose checkpoint it could have read
//   - each stored charge is kept or refunded, unless the run was terminated
//   - no run waits for something that has happened, and a late signal never wins
//   - a step that no engine can have begun is not executed after Cancel
//   - only a deploy or an unreadable signal blocks a run, and the run finishes after a fix with HasCall, or after DiscardSignals
//
// TestModelWithLimits adds tickets to most runs and steps, and changes tickets and quotas. It checks that the overlap and the starts,
// measured inside the runs and steps, keep to the quotas, that no function is called without its run's slot, and that no holder remains.
// Half of its scenarios give the tickets random costs, some above the whole rate. No period may then exceed its rate by a whole ticket's
// cost, and every run must still finish. TestModelWithSplitLimits does the same with split limits. TestModelWithBursts has many more
// tickets and no faults, and checks that small tickets do not overtake a large one.
//
// TestTreeModel and TestScheduleModel share those engines, and can also stall them before any write. The first has attached
// children, Select, Map, streams, delays, timeouts, interruptible steps, reruns, Version and CheckReplay. The second has the
// options of ScheduleWith. TestDeletionModel reuses IDs, and deletes finished runs at random.
//
// The model of editable schedules is in flow/cron/model_test.go. It predicts every run from edits, deletions, cancellations, pauses,
// outages and changes to daylight saving time, also under CrashAfterEachWrite.
//
// # Actions and repairs
//
// TestActionModel has 8 scenarios of 50 runs by default. Each deploy replaces the function of each run from a random call on, and the test
// rolls back the runs that this blocks. It cancels runs, and kills or stalls engines at writes and inside the do and undo functions. The
// actions call a fake idempotent service, which fails, rejects requests and loses replies. Using the ledger of that service, the test
// checks that:
//
//   - each effect is either kept or undone once, newest first, with its stored input and its real result, and Describe agrees
//   - no lease holder calls the function after an undo, repeats a call after its checkpoint, or records an action after Cancel
//   - every run finishes, although a run that an open action blocks does so only after Cancel
//   - some version of the code can continue each run, unless a stalled engine has stored a call of another version
//
// TestRepairModel has 4 such scenarios by default. It also rewinds the runs, with random exceptions, and resolves their steps, even
// while a former lease holder is stalled. Half of its runs have steps instead of actions, and half of its scenarios have no deploys. It
// also checks that:
//
//   - a rewind drops exactly the steps and children in its preview, and no signal except its target
//   - no lease holder attempts a kept or resolved step, or uses an idempotency key from before a rewind
//   - a refused or repeated repair changes no document
//
// # Blocked runs
//
// Three models have no faults, so an oracle can predict exactly which runs are blocked. The oracles use the documented rules, and nothing
// that the engine reports. Each test logs how often its oracle gave each verdict, and fails if a verdict is missing.
//
//   - TestDeployModel changes one call of each run. The run is blocked if that hides a stored call, or changes the input of an action
//     that has begun.
//   - TestRewindModel rewinds runs with exceptions. A run is blocked if it fails before it has reached a kept step or child.
//   - TestSignalModel sends misspelt and malformed signals. A run is blocked if an unreadable or unexpected signal holds a wait.
//
// Half of the scenarios of these models, of TestActionModel and of TestRepairModel use an encrypting codec.
// TestBlocksSurviveACrashAtEachWrite adds crashes to one example each of a changed input, a kept step, and the two kinds of signals.
//
// # Scenarios and seeds
//
// A failure prints the seed, the workflows and the operations.
// MONGOSTORE_TEST_SCENARIOS sets the number of scenarios, and replaces the fixed seed by a random one.
// MONGOSTORE_TEST_SEED repeats the random choices, but not the order in which branches and workers run. Add
// -run 'TestModel$/^7$' to repeat only scenario 7.
package flowmodel
