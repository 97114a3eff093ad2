// Package flowmodel is a seeded model test of package flow, through its public API.
//
// A scenario generates random workflows, and applies random operations to their runs, to three engines and to a fake
// clock. Only one engine is active at a time. An engine can stall, which stops all its steps and commands until a
// later operation releases it, so that no verdict depends on the machine's speed.
//
// TestModelWithLimits adds tickets to the runs and steps. It checks that the overlap and the starts, measured inside them, keep
// to the quotas, that no function is called without its run's slot, and that no holder remains. Half of its scenarios give the
// tickets random costs, some above the whole rate. No period may then exceed its rate by a whole ticket's cost, and every run must
// still finish. TestModelWithSplitLimits does the same with split limits. TestModelWithBursts has many more tickets, and no faults.
//
// TestTreeModel and TestScheduleModel share those engines, and can also stall them before any write. The first has attached
// children, Select, Map, streams, delays, timeouts, interruptible steps, reruns, Version and CheckReplay. The second has the
// options of ScheduleWith. TestDeletionModel reuses IDs, and deletes finished runs at random.
//
// TestActionModel has 50 runs in each scenario, and gives each run an unrelated function at each deploy. It kills and stalls
// engines, and compares the runs with the ledger of a fake idempotent service. TestRepairModel also rewinds those runs, and
// resolves their steps.
//
// The tests whose names begin with TestStrict set Options.Strict. TestStrictDeploys changes one call of each run, and compares the
// verdicts with an oracle. TestStrictGuardModel does so for GuardSignals. The others repeat the models above with unchanged or versioned
// code, which must never diverge.
//
// MONGOSTORE_TEST_SCENARIOS sets the number of scenarios, and replaces the fixed seed by a random one.
// MONGOSTORE_TEST_SEED repeats the random choices, but not the order in which branches and workers run. Add
// -run 'TestModel$/^7$' to repeat only scenario 7.
package flowmodel
