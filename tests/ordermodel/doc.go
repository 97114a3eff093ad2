// Package ordermodel checks order.pml, a model of the rules that keep an outbox key's events in order. The tests visit every
// state of the model with Spin. They also switch each rule off, and require the fault that the rule prevents.
//
// The model has one key queue with four events and two or three claimers. It includes expired leases, Bury, Requeue, shards that commit
// late, rollbacks and a new primary's stale reads. It leaves these things out:
//   - Some combinations. Each search limits either how many deliveries an operator changes, or how many have writes that are not yet
//     replicated.
//   - Stalls. The model checks that no event runs too early, but not that each event runs.
//   - Some intermediate steps. Each read and each write is atomic, and a claimer finds and leases a delivery in one step.
//   - Rarer failovers. A stale read misses only the writes of the last failover, and a former primary never answers after a new one has
//     accepted writes.
//   - Other changes. These are Discard, Purge, Interrupt, renewals, moving chunks, and processes that run another version of the library.
//
// Run the tests with make test/order. They need spin, a C compiler and about 6 GB of memory. This command prints a shortest
// counterexample for each rule, and TestRulesKeepTheOrder prints the number of states:
//
//	go test -v -run TestEachRuleIsNeeded ./tests/ordermodel
package ordermodel
