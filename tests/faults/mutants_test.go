//go:build mutants

package faults_test

import (
	"context"
	"errors"
	"os"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/tests/mutation"
)

// The rules that are broken, as mutation.Edits names them, each with the test that has to
// notice and the package that this test is in.
var mutants = []struct{ rule, pkg, test string }{
	{"commit does not compare the version", "tests/faults", "TestHistoriesWithLostReplies/standalone"},
	{"in-flight commit is reported as failed", "tests/faults", "TestAWriteArrivesAfterItsClientHasGone"},
	{"commit does not compare the commit ID", "tests/faults", "TestExecutionsAreMadeAnew"},
	{"ack does not check the lease token", "tests/faults", "TestHistoriesOfLeases"},
	{"claim does not check which leases it won", "tests/faults", "TestHistoriesOfLeases"},
	{"claim returns entries from a stale read", "tests/store", "TestContract/Standalone/Claims/WhatChangedSinceItWasReadIsReadAgain"},
	{"concurrent commits share sequence numbers", "tests/faults", "TestHistoriesWithLostReplies/standalone"},
	{"SeqBlock ignores other writers", ".", "TestAReserveServesWhileNobodyElseNumbers"},
	{"group commit hides conflicts", "tests/faults", "TestAStandaloneIsKilled"},
	{"writes use w:1 without the journal", "tests/faults", "TestTheLastWritesAreRolledBack"},
	{"outbox: waiting delivery is not marked for repair", "outbox", "TestACrashAfterCompleteBlocksNoKey/NextAppendedAfterTheClaim"},
	{"outbox: claim does not recheck the key", "outbox", propertyTest},
	{"outbox: completion does not promote the next delivery", "outbox", "TestACrashAfterCompleteBlocksNoKey/NextAppendedBeforeTheClaim"},
}

const propertyTest = "TestPropertyOrderAndNothingLost"

// mutantTime is how long a test has to catch a mutant.
const mutantTime = time.Minute

// bred is a line of the report: a broken rule, and what became of it.
type bred struct {
	Mutant  string  `json:"mutant"`
	Test    string  `json:"test"`
	Caught  bool    `json:"caught"`
	Seconds float64 `json:"seconds"`
}

// caught is what the suite says when something is wrong with the store, and not with
// the machine.
var caught = regexp.MustCompile(`\b[1-9]\d* (lost|doubled|reordered|told wrongly)\b|no order explains|which is not what became of it|violated after|numbers rise for whoever comes later|delivered twice|the key is blocked`)

// TestMutants breaks one rule of the stores after the other, and sees that the suite
// notices in time; and that it notices nothing where no rule is broken.
func TestMutants(t *testing.T) {
	controls := map[string]bool{}
	for _, m := range mutants {
		if controls[m.test] {
			continue
		}
		controls[m.test] = true
		t.Run("none in "+m.test, func(t *testing.T) {
			out, _, err := breed(t, m.pkg, m.test, "", "5s")
			require.NotRegexp(t, caught, out)
			if m.test != propertyTest { // its own package holds that test to the rest
				require.NoError(t, err, "%s", out)
				require.Contains(t, out, "--- PASS: ")
			}
		})
	}
	for _, m := range mutants {
		t.Run(m.rule, func(t *testing.T) {
			length := "5s"
			if m.test == propertyTest {
				length = mutantTime.String() // it stops at the first violation
			}
			out, took, err := breed(t, m.pkg, m.test, m.rule, length)
			b := bred{Mutant: m.rule, Test: m.test, Seconds: took.Seconds(), Caught: err != nil && caught.MatchString(out)}
			require.NoError(t, report(os.Getenv(envReport), b))
			t.Logf("mutant %q: caught %t by %s in %.1f s", b.Mutant, b.Caught, b.Test, b.Seconds)
			if assert.True(t, b.Caught, "%v: %s", err, out) {
				t.Log(caught.FindString(out))
			}
		})
	}
}

// breed runs one test in a process of its own in which a rule is broken; "": none is.
func breed(t *testing.T, pkg, test, rule, length string) (out string, took time.Duration, err error) {
	t.Helper()
	tests := mutation.Build(t, pkg, rule, "mutants")
	ctx, cancel := context.WithTimeout(t.Context(), mutantTime+30*time.Second)
	defer cancel()
	began := time.Now()
	out, err = tests.Run(ctx, test, envReport+"=", "MONGOSTORE_TEST_DURATION="+length)
	if took = time.Since(began); took > mutantTime {
		return "", took, errors.New("it took longer than a minute") // not caught in time
	}
	return out, took, err
}
