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
	for _, rule := range []string{"outbox: claim does not recheck the key", "outbox: waiting delivery is not marked for repair", "outbox: completion does not promote the next delivery"} {
		t.Run(rule, func(t *testing.T) {
			tests := mutation.Build(t, "outbox", rule)
			began := time.Now()
			out, err := tests.Run(t.Context(), "TestPropertyOrderAndNothingLost", "MONGOSTORE_TEST_DURATION=60s")
			require.Error(t, err, "the mutant passed the property test:\n%s", out)
			_, found, _ := strings.Cut(out, "violated after ")
			require.NotEmpty(t, found, "the property test failed without a violation:\n%s", out)
			first, _, _ := strings.Cut(found, "\n")
			t.Logf("detected after %s: %s", time.Since(began).Round(100*time.Millisecond), first)
		})
	}
}
