package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// This test follows docs/runbook.md from the diagnosis to the drained backlog.
func TestDiagnoseRequeueAndWatch(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.Standalone(t))
	store := s.setUpStore(t, mongostore.Config{})
	var fixed atomic.Bool
	relay, err := store.NewRelay(mongostore.Handlers{
		Outbox: func(_ context.Context, e mongostore.OutboxEntry) error {
			switch {
			case fixed.Load():
				return nil
			case e.TargetID == "mailer":
				return mongostore.Permanent(errors.New("550 mailbox unavailable"))
			}
			return errors.New("connection refused")
		},
		Spawn: func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer: func(context.Context, mongostore.Timer) error { return nil },
	}, mongostore.RelayConfig{Backoff: func(int) time.Duration { return time.Second }, MaxAttempts: 1000})
	require.NoError(t, err)
	ctx, stop := context.WithCancel(t.Context())
	running := make(chan error)
	go func() { running <- relay.Run(ctx) }()
	for i := range 20 {
		commit(t, store, order{Header: mongostore.Header{ID: fmt.Sprintf("o-%d", i)}}, changesEmittingTo("mailer"))
	}
	commit(t, store, order{Header: mongostore.Header{ID: "slow"}}, changesEmittingTo("packer"))
	require.Eventually(t, func() bool { return strings.Contains(s.run(t, "doctor").out, "20 dead letters need attention") }, mongotest.Timeout, 50*time.Millisecond)

	require.Regexp(t, ` 20 +\d+s  550 mailbox unavailable\n`, s.run(t, "dead", "-causes").out)
	require.Eventually(t, func() bool {
		return strings.Contains(s.run(t, "show", "slow").out, "connection refused")
	}, mongotest.Timeout, 50*time.Millisecond)
	fixed.Store(true)
	require.Contains(t, s.run(t, "requeue", "-cause", "mailbox", "-yes").out, "requeue: 20 of 20 dead letters")
	watching, stopWatching := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer stopWatching()
	drained := func(out string) bool {
		return strings.Contains(out, `"dead":0,"due":0,"leased":0,"long_running":0,"paused":0,"pending":0`)
	}
	seen := s.runWithContext(t, watching, func(out string) {
		if drained(out) {
			stopWatching()
		}
	}, "watch", "-json", "-every", "100ms")
	require.True(t, drained(seen.out), "%s", seen.out)
	stop()
	require.NoError(t, <-running)
}
