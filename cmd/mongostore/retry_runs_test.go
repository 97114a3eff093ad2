package main

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRetryLeavesARunThatFailsMeanwhile(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, line := range []string{"retry -all", "retry a", "resume a"} {
		t.Run(line, func(t *testing.T) {
			t.Parallel()
			s := newFlowFixture(t, mongostore.Config{}, "")
			attempts := 0
			w := flow.Register(s.engine, "pay", func(c *flow.Context, _ int) (int, error) {
				return 0, flow.Do(c, "charge", func(context.Context) error {
					if attempts++; attempts == 1 {
						return errors.New("503")
					}
					return mongostore.Permanent(errors.New("declined"))
				})
			})
			_, err := w.Start(t.Context(), "a", 0)
			require.NoError(t, err)
			s.drain(t)
			var once sync.Once
			s.onLog = func(stderr string) {
				if strings.Contains(stderr, "1 run in database") { // the command has made its plan
					once.Do(func() {
						require.NoError(t, s.engine.Resume(t.Context(), "a"))
						s.drain(t)
					})
				}
			}

			s.requireRun(t, line+" -flow -yes", exitOK, "has finished meanwhile", "0 of 1 run")

			s.drain(t)
			require.Equal(t, 2, attempts)
		})
	}
}

func TestRetryAllSkipsARunWhoseRetryIsDeadLettered(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "retry")
	require.NoError(t, s.engine.Resume(t.Context(), "retry"))
	in, err := s.engine.Store().Inspect(t.Context(), "retry")
	require.NoError(t, err)
	require.NoError(t, s.engine.Store().Bury(t.Context(), in.Outbox[0], errors.New("crashed")))

	s.requireRun(t, "retry -flow -all -yes", exitOK, "skipping 1 dead-lettered run", "0 of 0 runs")

	s.requireRun(t, "dead -flow", exitOK, "crashed")
}

func TestShowNamesAChildDuringItsRetry(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFlowFixture(t, mongostore.Config{}, "")
	w := flow.Register(s.engine, "parent", func(c *flow.Context, in string) (any, error) { return flow.RunChild(c, s.order, "child", in) })
	_, err := w.Start(t.Context(), "p", "retry")
	require.NoError(t, err)
	s.drain(t)
	s.stdin = s.requireRun(t, "stuck -flow -ids", exitOK).out
	s.requireRun(t, "retry -flow - -yes", exitOK, "1 of 1 run")

	s.requireRun(t, "show -flow -json p", exitOK, `"problem":"failing","error":"503`)
}
