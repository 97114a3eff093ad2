//go:build mutants

package outbox_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/tests/mutation"
)

// TestPropertyTestDetectsMutants runs the property test in a child process for each mutant, a build that
// breaks one rule of the store. The property test must find a violation within a minute.
func TestPropertyTestDetectsMutants(t *testing.T) {
	for _, c := range []struct{ test, rule string }{
		{"TestPropertyOrderAndNothingLost", "outbox: claim does not recheck the key"},
		{"TestPropertyOrderAndNothingLost", "outbox: waiting delivery is not marked for repair"},
		{"TestPropertyOrderAndNothingLost", "outbox: completion does not promote the next delivery"},
		{"TestPropertyOrderBehindARouter", "outbox: claim does not recheck the key"},
	} {
		t.Run(c.test+"/"+c.rule, func(t *testing.T) {
			tests := mutation.Build(t, "outbox", c.rule)
			began := time.Now()
			out, err := tests.Run(t.Context(), c.test, "MONGOSTORE_TEST_DURATION=60s")
			require.Error(t, err, "the mutant passed the property test:\n%s", out)
			_, found, _ := strings.Cut(out, "violated after ")
			require.NotEmpty(t, found, "the property test failed without a violation:\n%s", out)
			first, _, _ := strings.Cut(found, "\n")
			t.Logf("detected after %s: %s", time.Since(began).Round(100*time.Millisecond), first)
		})
	}
}
