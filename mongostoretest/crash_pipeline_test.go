package mongostoretest_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

var mayRepeat = flow.StepOptions{MayRepeatAfterCrash: true}

// drawAndMail draws a number that differs in each attempt, and sends one mail per number.
func drawAndMail(mailOptions flow.StepOptions) newApp {
	var draws atomic.Int64
	return flowApp(func(p *flowProcess) func(*flow.Context) error {
		return func(c *flow.Context) error {
			n, err := flow.Step(c, "draw", func(context.Context) (int64, error) { return draws.Add(1), nil }, mayRepeat)
			if err != nil {
				return err
			}
			return flow.Do(c, fmt.Sprint("mail ", n), p.mail.send, mailOptions)
		}
	})
}

func TestCrashDetectsAnEffectOfAQueuedResult(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	output := crashOutput(t, drawAndMail(mayRepeat))
	require.Regexp(t, `just before write \d \(insert flow_checkpoints: "step draw" of run-1`, output)
	require.Contains(t, output, "got 2, want 1")
}

func TestCrashAcceptsAnOrdinaryStepAfterARepeatableOne(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	mongostoretest.CrashAfterEachWrite(t, drawAndMail(flow.StepOptions{}))
}

func TestCrashAcceptsSeveralQueuedIdempotentSteps(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	mongostoretest.CrashAfterEachWrite(t, flowApp(func(p *flowProcess) func(*flow.Context) error {
		return func(c *flow.Context) error {
			return flow.ForEach(c, []string{"a", "b", "c", "d", "e"}, 2, func(c *flow.Context, _ int, name string) error {
				return flow.Do(c, name, p.mail.send, mayRepeat)
			})
		}
	}))
}
