// Package faults breaks servers, connections and processes on purpose, while both
// stores work, and shows that nothing is lost, doubled or reordered, and that every
// outcome is told truly. `make test/faults` runs it alone and records the rows for
// docs/reliability.md; -short leaves out the tests that inject faults.
//
// A test is a fault (kill a server, lose replies, ...), a workload (commits of
// executions, deliveries of a relay, events of the outbox) and a row of the table.
// Settings: MONGOSTORE_TEST_DURATION is how long the random faults go on (10s each),
// MONGOSTORE_TEST_SEED replays their choices.
package faults
