//go:build mutants

package faults_test

import (
	"context"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/tests/mutation"
)

// mutants pairs each injected bug of mutation.Edits with the test that must catch it.
var mutants = []struct{ rule, pkg, test string }{
	{"commit does not compare the version", "tests/faults", "TestLinearizableWithLostReplies/standalone"},
	{"in-flight commit is reported as failed", "tests/faults", "TestWriteArrivesAfterDisconnect"},
	{"commit does not compare the commit ID", "tests/faults", "TestStaleCommitMissesRecreatedExecution"},
	{"ack does not check the lease token", "tests/faults", "TestLeaseInvariants"},
	{"claim does not check which leases it won", "tests/faults", "TestLeaseInvariants"},
	{"a commit that takes the lease counts as a started attempt", "tests/store", handoverTests + "CrashBeforeTheHandlerCostsNoAttempt"},
	{"a commit takes the lease ahead of older events", "tests/store", handoverTests + "OlderEventIsNotOvertaken"},
	{"flow: the last commit ends the lease of a paused run", "flow", "TestLastCommitKeepsAPause"},
	{"claim returns entries from a stale read", "tests/store", "TestContract/Standalone/Claims/NeverReturnsEntriesFromStaleRead"},
	{"concurrent commits share sequence numbers", "tests/faults", "TestLinearizableWithLostReplies/standalone"},
	{"reserved sequence numbers ignore other writers", ".", "TestSeqReserveIsUsedWithoutContention"},
	{"group commit hides conflicts", "tests/faults", "TestCommitsSurviveStandaloneKill"},
	{"a read joins a command in flight", "tests/faults", "TestLinearizableWithLostReplies/standalone"},
	{"a batched insert hides a duplicate ID", "tests/faults", "TestLinearizableWithLostReplies/standalone"},
	{"writes use w:1 without the journal", "tests/faults", "TestUnreplicatedWritesAreRolledBack"},
	{"a claim by name does not wait for a majority", "tests/faults", "TestNothingRunsForAnUndoneCommit"},
	{"outbox: waiting delivery is not marked for repair", "outbox", "TestACrashAfterCompleteBlocksNoKey/NextAppendedAfterTheClaim"},
	{"outbox: claim does not recheck the key", "outbox", propertyTest},
	{"outbox: completion does not promote the next delivery", "outbox", "TestACrashAfterCompleteBlocksNoKey/NextAppendedBeforeTheClaim"},
	{"flow: a checkpoint that does not decode is returned as an error", "flow", "TestCheckpointThatNoLongerDecodesBlocksUntilRollback"},
	{"flow: a missed call does not block the run", "flow", "TestRunIsNotChargedTwiceAfterARename"},
	{"flow: a wait that is not pending is no stored call", "flow", "TestRunIsBlockedExactlyIfADeployHidesAStoredCall"},
	{"flow: a branch is cancelled although a stored call lies ahead", "flow", "TestCancelledRunIsBlockedIfItsCallsComeInAnotherOrder"},
	{"flow: a run ends before a step that a rewind has kept", "flow", "TestRunIsBlockedIfItWouldEndBeforeAKeptCall"},
	{"flow: an action that has begun may get another input", "flow", "TestRunIsBlockedIfAnActionGetsAnotherInput"},
	{"flow: an item gets the result of another item", "flow", "TestItemNeverGetsAnotherItemsResult"},
	{"flow: a wait passes a signal that it cannot read", "flow", "TestUnreadableSignalHoldsItsWaitAtOnce"},
	{"flow: a signal with a renamed field is read as zero", "flow", "TestSignalWithARenamedFieldCannotBeRead"},
	{"flow: an unexpected signal holds no wait", "flow", "TestUnexpectedSignalHoldsAWaitThatWouldEnd"},
	{"flow: a wait ends although an unread signal holds it", "flow", "TestUnreadableSignalHoldsEveryWayToEndAWait"},
	{"flow: a signal may lose a member that the run has read", "flow", "TestRunIsBlockedIfItWouldLoseAMemberThatItHasRead"},
	{"flow: an input may lose a member", "flow", "TestRunWithAnUnknownMemberDoesNotBegin"},
	{"flow: an undo gets an input that has lost a member", "flow", "TestUndoWaitsForItsWholeInput"},
	{"flow: a signal overtakes an earlier Cancel", "flow", "TestOutcomeDependsOnlyOnTheOrderOfArrival/cancel_signal"},
	{"flow: a signal overtakes an earlier timeout", "flow", "TestOutcomeDependsOnlyOnTheOrderOfArrival/timeout_signal"},
	{"flow: a suspension is returned as an error", "flow", "TestSuspensionIsNotAnErrorAndRunsDeferredFunctions"},
	{"flow: a database error is returned to the function", "flow", "TestDatabaseErrorIsNeverReturnedByCall"},
	{
		"flow: Transaction inserts its checkpoint outside the transaction",
		"flow", "TestTransactionIsAbortedByCheckpointOfOtherLeaseHolder",
	},
	{"flow: actions: an action begins without a read of the lease", "flow", "TestStalledProcessDoesNotActOnALateRecord"},
	{"flow: actions: the function is called again after an undo", "flow", "TestDecisionToUndoSurvivesADeploy"},
	{"flow: actions: Keep covers actions that the replay has not passed", "flow", "TestKeepThatADeployPutsBeforeAChargeDoesNotKeepIt"},
	{"flow: actions: Keep returns without a read of the lease", "flow", "TestStalledProcessDoesNotActOnALateKeep"},
	{"flow: Resume reopens a run after its compensation", "flow", "TestResumeRefusesRunThatDidNotEndWithFailedStep"},
	{"flow: a step that a crashed process may have begun is cancelled", "flow", "TestCancelRepeatsAStepThatACrashedProcessMayHaveBegun"},
	{"flow: Delete removes the checkpoints before their run", "flow", "TestRunIsDeletedBeforeItsCheckpoints"},
	{"flow: retention removes the checkpoints before their run", "flow", "TestRunIsDeletedBeforeItsCheckpoints"},
	{"flow: the loser of a duplicate insert keeps its own result", "flow", "TestFormerLeaseHolderUsesTheFirstResultAndCannotCommit"},
	{"flow: a call does not wait for the held checkpoint", "flow", "TestNothingActsOnAHeldResultThatCannotBeStored"},
	{"flow: an action does not wait for the held checkpoint", "flow", "TestNothingActsOnAHeldResultThatCannotBeStored"},
	{"flow: a step begins before the queued checkpoints are stored", "flow", "TestNothingActsOnAResultThatCannotBeStored"},
	{
		"flow: a pipelined step that a crashed process may have begun is cancelled",
		"flow", "TestCancelAfterACrashEndsTheFirstStepThatNoProcessCanHaveBegun",
	},
	{"flow: a pass admits its choice although the limit's commit has failed", "flow", "TestLimitHoldsWhenTwoPassesRace"},
	{"flow: a slot stays taken after its ticket is gone", "flow", "TestLimitSlotIsFreeOnceItsTicketIsGone"},
	{"flow: a terminated run frees its slot while its step runs", "flow", "TestLimitCountsATerminatedRunUntilItsStepReturns"},
	{"flow: Delete frees the slot of a running step", "flow", "TestLimitCountsATerminatedRunUntilItsStepReturns"},
	{"flow: Transaction does not check its run", "tests/flowmodel", modelTest},
	{"flow: an activation does not recheck its run after reading the checkpoints", "tests/flowmodel", modelTest},
	{"flow: a cancelled run executes its first step", "tests/flowmodel", modelTest},
	{"flow: a resumed parent misses the result of a child", "flow", "TestResumedParentGetsTheResultOfAChildThatFinishedMeanwhile"},
	{"flow: Resume refuses a parent whose child has failed", "tests/flowmodel", modelTest},
	{"flow: a shutdown discards a permanent error", "tests/flowmodel", modelTest},
	{"flow: a wait takes a signal that does not decode", "tests/flowmodel", modelTest},
	{"flow: a late signal wins", "tests/flowmodel", modelTest},
}

const propertyTest, modelTest = "TestPropertyOrderAndNothingLost", "TestModel"

const handoverTests = "TestContract/Standalone/Handover/"

// mutantTimeout ends a test that a mutant makes hang. The mutant then counts as not caught.
const mutantTimeout = 5 * time.Minute

// mutantRecord is the report line for one mutant.
type mutantRecord struct {
	Mutant  string  `json:"mutant"`
	Test    string  `json:"test"`
	Caught  bool    `json:"caught"`
	Seconds float64 `json:"seconds"`
}

// caught matches test failures that indicate a bug in a store rather than a problem with the machine.
var caught = regexp.MustCompile(`\b[1-9]\d* (lost|applied twice|reordered|misreported)\b|history is not linearizable|` +
	`which is not in the stored history|violated after|a later commit gets higher sequence numbers|` +
	`delivered twice|the key is blocked|` + calledTooEarly)

// failedAssertion replaces caught for the deterministic tests of package flow and of handovers. It matches a failed
// comparison, but not the unexpected error or the timeout that a problem with the machine would cause.
var failedAssertion = regexp.MustCompile(`Error:\s+(Not equal|Should |Expected error with|An error is expected|.* should have \d+ item)`)

// TestMutants checks that each injected bug is caught, and that the same tests find no violation in the unmodified code.
func TestMutants(t *testing.T) {
	t.Run("no mutant", testUnmodifiedCode)
	for _, m := range mutants {
		t.Run(m.rule, func(t *testing.T) {
			symptom := caught
			if m.pkg == "flow" || strings.HasPrefix(m.test, handoverTests) {
				symptom = failedAssertion
			}
			tests := mutation.Build(t, m.pkg, m.rule)
			began := time.Now()
			out, err := runAsInCI(t, tests, m.test)
			b := mutantRecord{Mutant: m.rule, Test: m.test, Seconds: time.Since(began).Seconds(), Caught: err != nil && symptom.MatchString(out)}
			mongotest.Report(t, b)
			t.Logf("mutant %q: caught %t by %s in %.1f s", b.Mutant, b.Caught, b.Test, b.Seconds)
			if assert.True(t, b.Caught, "%v: %s", err, out) {
				t.Log(symptom.FindString(out))
			}
		})
	}
}

func testUnmodifiedCode(t *testing.T) {
	testsByPackage := map[string][]string{}
	for _, m := range mutants {
		if !slices.Contains(testsByPackage[m.pkg], m.test) {
			testsByPackage[m.pkg] = append(testsByPackage[m.pkg], m.test)
		}
	}
	for pkg, names := range testsByPackage {
		t.Run(pkg, func(t *testing.T) {
			if pkg != "tests/faults" { // its replica set of three would hold unplanned elections beside other tests
				t.Parallel()
			}
			tests := mutation.Build(t, pkg, "")
			for _, name := range names {
				t.Run(name, func(t *testing.T) {
					out, err := runAsInCI(t, tests, name)
					require.NotRegexp(t, caught, out)
					require.NoError(t, err, "%s", out)
					require.Contains(t, out, "--- PASS: "+name+" ")
				})
			}
		})
	}
}

// runAsInCI runs one test in a subprocess, at the size and on the topology that .ci/run uses. A mutant that only a larger
// test catches would prove nothing about CI.
func runAsInCI(t *testing.T, tests mutation.Tests, name string) (out string, err error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), mutantTimeout)
	defer cancel()
	return tests.Run(ctx, name, mongotest.EnvReport+"=",
		"MONGOSTORE_TEST_DURATION=", "MONGOSTORE_TEST_SCENARIOS=", "MONGOSTORE_TEST_TOPOLOGY=")
}
