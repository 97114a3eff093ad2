package main

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestPauseAWorkflow(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "needs a database of its own")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "first")
	s.useAnotherStore(t)

	s.requireRun(t, "pause -definition oder", exitNotFound, "workflow oder not found", "the known workflows are: order")
	s.requireRun(t, "pause -definition order", exitDryRun, "would begin no further step", "resume", "-definition order -yes")
	s.requireRun(t, "pause -definition order -reason outage"+unprintable+" -yes", exitOK, "pause: 1 of 1 workflow")
	changePause := func(field string, value any) {
		_, err := s.coll("flow_counters").UpdateByID(t.Context(), "pauses", bson.M{"$set": bson.M{"workflows.0." + field: value}})
		require.NoError(t, err)
	}
	changePause("since", float64(s.now().Add(-20*time.Minute).Unix()))
	s.requireRun(t, "pause -definition order -yes", exitOK, "has been paused for 20m", "pause: 0 of 0")
	s.requireRun(t, "show -flow first", exitOK, "workflow order has been paused for 20m")
	note := s.doctorReport(t, "-flow", exitOK)["pauses note"]
	require.Regexp(t, "workflow order has been paused for 20m; the reason is: outage.*`mongostore resume .*-definition order -yes`", note)
	require.NotContains(t, note, "\x1b")

	changePause("ending", true)
	require.Contains(t, s.doctorReport(t, "-flow", exitProblemFound)["pauses bad"], "only partly resumed")
	s.requireRun(t, "resume -definition order -yes", exitOK, "resume: 1 of 1 workflow")
	s.requireRun(t, "resume -definition order -yes", exitOK, "workflow order is not paused")
	require.NotContains(t, s.doctorReport(t, "-flow", exitOK), "pauses note")
}

func TestPauseAHandler(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "needs a database of its own")
	s := newFixture(t, mongotest.ReplicaSet(t))
	store := s.setUpOutbox(t)
	bus := recordFax(t, store)
	commit(t, s.setUpStore(t, mongostore.Config{}), order{Header: mongostore.Header{ID: "o-1"}}, mongostore.Changes{})
	require.NoError(t, store.Transaction(t.Context(), func(ctx context.Context) error {
		return bus.Publish(ctx, outbox.PublishOptions{Key: "k", NotBefore: time.Now().Add(-time.Hour)}, faxRequested{})
	}))

	s.requireRun(t, "pause -handler fx -yes", exitNotFound, "the known handlers are: fax")
	s.requireRun(t, "pause -handler fax -reason outage -yes", exitOK, "pause: 1 of 1 handler")
	s.requireRun(t, "stats -outbox -json", exitOK, `"handler_paused":1`)
	report := s.doctorReport(t, "", exitOK) // the backlog is not overdue
	require.Regexp(t, "handler fax has been paused for .*outage.*-outbox -handler fax -yes", report["outbox-pauses note"])

	s.requireRun(t, "resume -handler fax -yes", exitOK, "resume: 1 of 1 handler")
	pauses, err := store.PausedHandlers(t.Context())
	require.NoError(t, err)
	require.Empty(t, pauses)
}

func TestPauseRejectsAmbiguousArguments(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	for line, want := range map[string]string{
		"pause -definition order order-7":    "either IDs",
		"pause -definition order -handler x": "cannot be used with -outbox",
		"pause -outbox fax":                  "requires -handler NAME",
		"pause -reason outage order-7":       "-reason requires",
		"resume":                             "requires ID",
	} {
		s.requireRun(t, line, exitUsage, want)
	}
}
