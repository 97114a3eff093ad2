package flow_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// besideLongSibling runs branch beside one that stores more checkpoints than a cancellation lets pass.
func besideLongSibling(branch call) call {
	sibling := []call{sleepFor("later", time.Second)}
	for i := range 21 {
		sibling = append(sibling, new(stepJournal).step(fmt.Sprint(i)))
	}
	return func(c *flow.Context) error { return flow.Parallel(c, branch, inOrder(sibling...)) }
}

// afterCheck returns decline in a dry run, and otherwise calls then.
func afterCheck(decline error, then call) call {
	return func(c *flow.Context) error {
		if got, err := flow.Step(c, "check", func(context.Context) (string, error) { return "ok", nil }); got != "ok" {
			return errors.Join(err, decline)
		}
		return then(c)
	}
}

func TestEarlierCheckpointsOfASiblingDoNotPreventARefund(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	fraud := errors.New("fraud")
	for name, test := range map[string]struct {
		chargeFailures int64
		added          call
		decline        error
	}{
		"begun charge":                 {1, inOrder(), fraud},
		"stored charge":                {0, inOrder(), nil},
		"stored charge behind a sleep": {0, sleepFor("nap", time.Hour), fraud},
	} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				charge := failTimes(test.chargeFailures)
				order := func(c *flow.Context) error {
					err := flow.Do(c, "charge", charge, flow.StepOptions{IgnoreCancel: true, Backoff: constantBackoff(time.Minute)})
					return errors.Join(err, awaitBareSignal(c, "shipped"), steps.do(c, "refund"))
				}
				f.clock.RunFor(t, 5*time.Second, startCall(f, besideLongSibling(order)))
				e := deployCall(f, besideLongSibling(inOrder(test.added, afterCheck(test.decline, order))))

				require.NoError(t, e.Cancel(t.Context(), "run"))
				f.clock.RunFor(t, time.Minute, e)

				require.Equal(t, []string{"refund"}, steps.all())
				f.requireStatus(e, "run", "CANCELLED")
			})
		})
	}
}
