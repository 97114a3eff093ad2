package main

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const emitted = `"charging\u001b]0;x\u0007\u009b"`

// firstPosition returns the position of the first item that a command line prints as JSON.
func (s *flowFixture) firstPosition(t *testing.T, line string) int64 {
	return int64(s.requireRun(t, line, exitOK).jsonLines(t)[0]["position"].(float64))
}

func TestStreamPrintsItemsAndDiscards(t *testing.T) {
	t.Parallel()
	s := newFlowFixture(t, mongostore.Config{}, "slow")
	s.start(t, "silent")
	s.emits = true
	s.start(t, "retry")
	s.isFixed.Store(true)
	s.clock.Advance(time.Hour)
	s.drain(t)

	first := s.firstPosition(t, "stream -queue slow -json retry")
	want := fmt.Sprintf("%[1]d  charge  %[4]s\n%[2]d  charge  (discards this step's items since %[1]d)\n%[3]d  charge  %[4]s\n",
		first, first+1, first+2, emitted)
	require.Equal(t, want, s.requireRun(t, "stream -queue slow retry", exitOK).out)
	s.requireRun(t, "show -queue slow retry", exitOK, "latest items of the stream\n"+want)
	last := fmt.Sprintf(`{"position":%[1]d,"step":"charge","attempt":%[1]d,"value":%s}`, first+2, emitted)
	r := s.requireRun(t, "stream -queue slow -json retry", exitOK, last+"\n")
	discard := map[string]any{"position": float64(first + 1), "step": "charge", "attempt": float64(first), "discard": true}
	require.Equal(t, discard, r.jsonLines(t)[1])
	require.Len(t, s.requireRun(t, "show -queue slow -json retry", exitOK).jsonLines(t)[0]["items"], 3)

	require.Empty(t, s.requireRun(t, "stream -queue slow silent", exitOK, "run silent has no items").out)
	s.requireRun(t, "stream -queue slow missing", exitNotFound, "run missing not found")
	s.requireRun(t, "stream -queue slow -follow missing", exitNotFound, "run missing not found")
	s.requireRun(t, "stream -flow retry", exitNotFound, "-queue slow")
	s.requireRun(t, "stream -outbox retry", exitUsage)
	s.requireRun(t, "stream", exitUsage, "stream requires RUN")
}

func TestStreamPrintsMoreThanShow(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{Codec: taggedCodec{}}, "")
	s.startWorkflow(t, "r", func(c *flow.Context) error {
		return flow.Do(c, unprintable, func(ctx context.Context) (err error) {
			for i := 0; i < 150 && err == nil; i++ {
				err = flow.Emit(ctx, i)
			}
			return err
		})
	})
	for line, count := range map[string]int{"stream r": 150, "stream -follow r": 150, "show -flow r": 100} {
		require.Equal(t, count, strings.Count(s.requireRun(t, line, exitOK).out, "(needs the application's codec)\n"), line)
	}
	require.NotContains(t, s.requireRun(t, "stream -json r", exitOK).out, "value")
}

func TestStreamFollowsUntilTheRunFinishes(t *testing.T) {
	t.Parallel()
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.startWorkflow(t, "r", func(c *flow.Context) error {
		_ = flow.Do(c, "first", func(ctx context.Context) error { return flow.Emit(ctx, 1) })
		_ = flow.Sleep(c, "pause", time.Hour)
		return flow.Do(c, "second", func(ctx context.Context) error { return flow.Emit(ctx, 2) })
	})
	ctx, pressCtrlC := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer pressCtrlC()
	require.Equal(t, exitInterrupted, s.runWithContext(t, ctx, func(string) { pressCtrlC() }, "stream", "-follow", "r").code)

	finish := sync.OnceFunc(func() { s.clock.Advance(time.Hour); s.drain(t) })
	r := s.runWithContext(t, t.Context(), func(string) { finish() }, "stream", "-follow", "r")
	const end = "mongostore: run r has finished; see `mongostore show -flow r`\n"
	first := s.firstPosition(t, "stream -json r")
	require.Equal(t, runResult{exitOK, fmt.Sprintf("%d  first  1\n%d  second  2\n", first, first+1), end}, r)
}
