package main

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestTracePrintsCommitTimes(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	clock := mongostoretest.NewClock(time.Date(2026, 1, 31, 12, 0, 0, 0, time.UTC))
	store := s.setUpStore(t, mongostore.Config{Clock: clock})
	o := &order{Header: mongostore.Header{ID: "o"}}
	for _, event := range []string{"paid", "sent"} {
		_, err := store.Commit(t.Context(), o, mongostore.Changes{Trace: bson.M{"event": event}})
		require.NoError(t, err)
		clock.Advance(time.Hour)
	}
	require.Equal(t, "    0  2026-01-31 12:00:00Z  event=paid\n    1  2026-01-31 13:00:00Z  event=sent\n", s.run(t, "trace", "o").out)
	require.Equal(t, map[string]any{"event": "paid", "index": 0.0}, s.run(t, "trace", "-json", "o").jsonLines(t)[0])
}

func TestTraceStepWithoutCommitTimeHasNoTime(t *testing.T) {
	t.Parallel()
	step, err := bson.Marshal(bson.D{{Key: "at", Value: 1_700_000_000}, {Key: "event", Value: "paid"}})
	require.NoError(t, err)
	var out strings.Builder
	(&app{processEnvironment: processEnvironment{stdout: &out}}).printTraceStep(step, time.Time{})
	require.Equal(t, "    0"+strings.Repeat(" ", 24)+"at=1700000000  event=paid\n", out.String())
}
