package main

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// claimFunc begins an attempt at the only pending entry. Its result ends that attempt: with a retry after the delay, or as a
// success if the delay is 0.
type claimFunc func() (finish func(delay time.Duration) error)

func claimsOfStore(t *testing.T, store *mongostore.Store) claimFunc {
	commit(t, store, order{Header: mongostore.Header{ID: "o-1"}}, changesEmittingTo("mailer"))
	return func() func(time.Duration) error {
		leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{LeaseFor: time.Hour})
		require.NoError(t, err)
		require.Len(t, leases, 1)
		return func(delay time.Duration) error {
			if delay == 0 {
				return store.Complete(t.Context(), leases[0])
			}
			return store.Retry(t.Context(), leases[0], delay, errors.New("mail is down"))
		}
	}
}

func claimsOfOutbox(t *testing.T, store *outbox.Store) claimFunc {
	publish(t, store, "", "e-1")
	return func() func(time.Duration) error {
		ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}, LeaseFor: time.Hour})
		require.NoError(t, err)
		require.Len(t, ds, 1)
		return func(delay time.Duration) error {
			if delay == 0 {
				return store.Complete(t.Context(), ds[0])
			}
			return store.Retry(t.Context(), ds[0], delay, errors.New("mail is down"))
		}
	}
}

func TestLastingFailureIsAProblem(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, c := range []struct{ check, fix, overview string }{
		{"work", "`mongostore stuck`", "1 execution is stuck"},
		{"outbox-work", "`mongostore stuck -outbox`", "1 delivery is failing"},
		{"queue-work", "`mongostore stuck -flow`", "1 run is stuck"},
	} {
		t.Run(c.check, func(t *testing.T) {
			t.Parallel()
			s := newFixture(t, mongotest.ReplicaSet(t))
			clock := mongostoretest.NewClock(time.Now().Add(-time.Hour))
			var claim claimFunc
			switch c.check {
			case "work":
				claim = claimsOfStore(t, s.setUpStore(t, mongostore.Config{Clock: clock}))
			case "outbox-work":
				s.setUpOutbox(t)
				events, err := outbox.New(s.client, outbox.Config{Database: s.db.Name(), Clock: clock})
				require.NoError(t, err)
				claim = claimsOfOutbox(t, events)
			default:
				e, err := flow.New(s.setUpStore(t, mongostore.Config{Clock: clock}), flow.Options{})
				require.NoError(t, err)
				require.NoError(t, e.Setup(t.Context()))
				claim = claimsOfStore(t, e.Store())
			}
			require.NoError(t, claim()(2*time.Hour))
			s.startMonitor(t).requireText("", c.overview)
			s.requireFinding(t, c.check, severityBad, "the error is: mail is down", c.fix)
			s.requireRun(t, "doctor -failing-after 1d", exitOK, "failing and being retried")

			clock.Advance(2 * time.Hour)
			finish := claim() // nothing is backing off during an attempt
			s.requireFinding(t, c.check, severityBad, "has been failing for 1h", c.fix)
			require.NoError(t, finish(0))
			s.requireRun(t, "doctor", exitOK)
		})
	}
}

// Stuck also lists first attempts that are only slow, which must neither count as failures nor hide one.
func TestLastingFailureIsFoundBehindSlowHandlers(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.ReplicaSet(t))
	store := s.setUpStore(t, mongostore.Config{Clock: mongostoretest.NewClock(time.Now().Add(-3 * dayLength))})
	began, until := float64(time.Now().Add(-4*dayLength).Unix()), float64(time.Now().Add(dayLength).Unix())
	var slow []any
	for i := range 150 {
		lease := bson.M{"token": "t", "until": until, "attempts": 1, "running_since": began}
		slow = append(slow, bson.M{"_id": fmt.Sprint("slow-", i), "version": 1, "due_at": until, "stuck_at": began, "lease": lease})
	}
	_, err := s.coll("executions").InsertMany(t.Context(), slow)
	require.NoError(t, err)
	require.NotContains(t, s.requireRun(t, "doctor -json", exitProblemFound, "150 handlers").out, "failing")

	require.NoError(t, claimsOfStore(t, store)()(4*dayLength))
	s.requireRun(t, "doctor -json", exitProblemFound, "outbox:o-1:", "has been failing for 3d")
	_, err = store.Pause(t.Context(), "o-1")
	require.NoError(t, err)
	s.requireRun(t, "doctor -json", exitProblemFound, "outbox:o-1:", "has been failing for 3d")
}

func TestDoctorOnASecondary(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a replica set")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 2})
	client, secondary := cluster.Client(), cluster.Node(1-slices.Index(cluster.Nodes(), cluster.Primary()))
	s := &fixture{uri: secondary.URI(), client: client, db: client.Database("shop")}
	s.setUpStore(t, mongostore.Config{})
	require.Equal(t, "ok", s.doctorLevels(t)["work"], "a secondary can still be read")
	s.requireFinding(t, "server", severityBad, "this member is not the primary", "directConnection")
	require.NotContains(t, s.doctorLevels(t), "majority")
}
