// Package faults injects server, network and process faults while both stores are in use. It checks that no
// operation is lost, applied twice or reordered, and that every outcome is reported correctly. `make
// test/faults` runs the suite and records the results for docs/reliability.md; -short skips the tests that
// inject faults. With SCENARIO=sharded, the target runs the scenarios on a sharded cluster, which need
// MONGOSTORE_TEST_SHARDED_FAULTS=1. SCENARIO=flow and SCENARIO=limits run the scenarios for package flow at full size.
//
// MONGOSTORE_TEST_DURATION sets how long each scenario injects random faults (default 10s).
// MONGOSTORE_TEST_SEED repeats the random choices of a run.
package faults
