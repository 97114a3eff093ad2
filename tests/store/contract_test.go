// Package store_test is the contract of the execution store. TestContract runs it on each kind
// of server. To run one topic: go test -run TestContract/Standalone/Commit ./tests/store
//
// Each topic is one file with a function and a table of tests, whose names are sentences
// about the topic. Tests of faults that were met in public trackers start with their number,
// such as BH-08. A new test belongs to the first of these topics that it is about:
//
//   - a lost reply, a server that goes away: outcome_test.go for a commit that the store settles,
//     outcomeunknown_test.go for one that it cannot settle, outcomeothers_test.go for other calls;
//     outcomerepeats_test.go and outcomelossy_test.go for many of them
//   - a damaged document: damagedfields_test.go for calls on it, damaged_test.go for work on many
//     documents that meets it
//   - a transaction or session of the caller: transactions_test.go
//   - the limit of 16 MiB: size_test.go; fulldocuments_test.go for delivery, largebatches_test.go for commands
//   - numbers of other widths, as other languages write them: foreign_test.go
//   - a commit that loses to another: conflict_test.go
//   - an argument that makes no sense: badinput_test.go, and for Go types gotypes_test.go
//   - what wakes a relay: awake_test.go
//   - else the topic that bears the name of the call or of the field, as timers_test.go
//
// Each test gets a [bundle]: a database of its own, a store on it, and the calls that must
// succeed. What else tests share stands in helpers_test.go.
package store_test

import (
	"maps"
	"slices"
	"testing"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// topics are in the order in which they are best read.
var topics = map[string]func(*testing.T, *harness){
	"Commit":      exerciseCommit,
	"FirstCommit": exerciseFirstCommit,
	"Conflict":    exerciseConflict,
	"Load":        exerciseLoad,
	"Update":      exerciseUpdate,
	"Dedupe":      exerciseDedupe,
	"Children":    exerciseChildren,
	"Acks":        exerciseAcks,
	"Trace":       exerciseTrace,
	"Delete":      exerciseDelete,
	"Carried":     exerciseCarried,

	"Header":   exerciseHeader,
	"Lossless": exerciseLossless,
	"Values":   exerciseValues,
	"GoTypes":  exerciseGoTypes,
	"BadInput": exerciseBadInput,
	"Size":     exerciseSize,

	"Counters": exerciseCounters,
	"Sweeps":   exerciseSweeps,
	"Timers":   exerciseTimers,
	"Paths":    exercisePaths,

	"Leases":         exerciseLeases,
	"Claims":         exerciseClaims,
	"DueWork":        exerciseDueWork,
	"Relay":          exerciseRelay,
	"Scheduling":     exerciseScheduling,
	"Crashes":        exerciseCrashes,
	"Contention":     exerciseContention,
	"HandlerTimeout": exerciseHandlerTimeout,
	"Definitions":    exerciseDefinitions,
	"Awake":          exerciseAwake,
	"Handlers":       exerciseHandlers,
	"Steps":          exerciseSteps,
	"Outage":         exerciseOutage,
	"TimersPass":     exerciseTimersPass,
	"RelayProcesses": exerciseRelayProcesses,
	"DeadLetters":    exerciseDeadLetters,
	"Stuck":          exerciseStuck,
	"Discard":        exerciseDiscard,
	"Rearm":          exerciseRearm,
	"BuryInFlight":   exerciseBuryInFlight,
	"Batches":        exerciseBatches,
	"LargeBatches":   exerciseLargeBatches,
	"FullDocuments":  exerciseFullDocuments,

	"List":    exerciseList,
	"Labels":  exerciseLabels,
	"Inspect": exerciseInspect,
	"Stats":   exerciseStats,
	"Purge":   exercisePurge,

	"Setup":         exerciseSetup,
	"Lifecycle":     exerciseLifecycle,
	"Config":        exerciseConfig,
	"ClientOptions": exerciseClientOptions,
	"Access":        exerciseAccess,
	"Adopt":         exerciseAdopt,
	"Foreign":       exerciseForeign,
	"Transactions":  exerciseTransactions,

	"Damaged":       exerciseDamaged,
	"DamagedFields": exerciseDamagedFields,

	"Outcome":          exerciseOutcome,
	"OutcomeUnknown":   exerciseOutcomeUnknown,
	"OutcomeOfOthers":  exerciseOutcomeOfOthers,
	"OutcomeOfRepeats": exerciseOutcomeOfRepeats,
	"OutcomeOfMany":    exerciseOutcomeOfMany,

	"History": exerciseHistory,
}

// onceOnly are the topics that have clients of their own, or are only large: they are the
// same in a suite that runs once more with other client options.
var onceOnly = []string{
	"ClientOptions", "Access", "Size", "Batches", "RelayProcesses",
	"Outcome", "OutcomeUnknown", "OutcomeOfOthers", "OutcomeOfRepeats", "OutcomeOfMany",
}

// standaloneOnly are the topics that run once, because they depend on neither the topology nor the
// client's options.
var standaloneOnly = []string{"FullDocuments", "LargeBatches", "Scheduling", "Crashes", "Contention", "HandlerTimeout", "Definitions"}

// onSetsOnly are the topics that need transactions.
var onSetsOnly = []string{"Transactions", "OutcomeOfRepeats"}

// TestContract runs the topics on a standalone, on a replica set, and on a replica set through
// a client with every encoding option set (BH-12) and retryable writes off (BH-15). With -short
// each topic runs once.
func TestContract(t *testing.T) {
	t.Parallel()
	t.Run("Standalone", func(t *testing.T) {
		runTopics(t, mongotest.Standalone, topicsExcept(onSetsOnly))
	})
	if testing.Short() {
		t.Run("ReplicaSet", func(t *testing.T) { runTopics(t, mongotest.ReplicaSet, onSetsOnly) })
		return
	}
	t.Run("ReplicaSet", func(t *testing.T) { runTopics(t, mongotest.ReplicaSet, topicsExcept(standaloneOnly)) })
	t.Run("ReplicaSetForeignClient", func(t *testing.T) {
		runTopics(t, mongotest.ReplicaSet, topicsExcept(slices.Concat(onceOnly, standaloneOnly)), mongotest.EveryClientOption(), options.Client().SetRetryWrites(false))
	})
}

func topicsExcept(excluded []string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(topics)), func(name string) bool { return slices.Contains(excluded, name) })
}

// runTopics runs the named topics on a server. The stores under test use a client with opts;
// the tests read and write documents directly through a plain one.
func runTopics(t *testing.T, server func(testing.TB) *mongotest.Server, names []string, opts ...*options.ClientOptions) {
	t.Parallel()
	h := newHarness(t, server(t), opts...)
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			topics[name](t, h)
		})
	}
}

// tests are the tests of one topic, by the sentence that each proves.
type tests map[string]func(t *testing.T, b *bundle)

// run gives each test a bundle of its own.
func run(t *testing.T, setup func(t *testing.T) *bundle, all tests) {
	for name, test := range all {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, setup(t))
		})
	}
}

// serverTests are tests that make what they work with themselves, as their parts have
// bundles of their own.
type serverTests map[string]func(t *testing.T, h *harness)

func (h *harness) run(t *testing.T, all serverTests) {
	for name, test := range all {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, h)
		})
	}
}
