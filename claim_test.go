package mongostore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runner"
	"github.com/execstore/mongostore/internal/testenv/fuzzdocs"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The Go code and the server-side update each decide whether a document has due entries. If they disagree, an
// execution is never claimed, or a claim never returns.
func TestClaimDrainsAllMalformedVariants(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	s, err := New(client, Config{Database: database, Clock: fixedClock, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	require.NoError(t, s.Setup(t.Context()))
	event, ended := bson.D{{Key: "seq", Value: 7}, {Key: "target_id", Value: nil}, {Key: "event", Value: "1"}}, bson.D{{Key: "token", Value: "t"}, {Key: "until", Value: 1.0}}
	plain := bson.D{{Key: "outbox", Value: bson.A{event}}, {Key: "spawns", Value: bson.A{}}, {Key: "timers", Value: bson.D{}}, {Key: "lease", Value: ended}}
	var all bson.D
	for _, e := range validDocument("x") {
		if slices.Contains([]string{"outbox", "spawns", "timers", "lease"}, e.Key) {
			all = append(all, e)
		}
	}
	var docs []any
	for _, doc := range []bson.D{plain, plain[:3], all} {
		for _, variant := range mongotest.Sample(fuzzdocs.Variants(doc)) {
			with := bson.D{{Key: "_id", Value: fmt.Sprintf("x-%05d", len(docs))}, {Key: "due_at", Value: 1.0}}
			for e := range rawbson.Elements(variant) {
				with = append(with, bson.E{Key: e.Key(), Value: e.Value()})
			}
			docs = append(docs, with)
		}
	}
	_, err = s.executions.InsertMany(t.Context(), docs)
	require.NoError(t, err)
	taken := 0
	for range docs { // an upper bound, since each round claims at least one document
		s.claims.extendTimeoutForClaimRetry(true) // on a slow machine, the claim would time out
		leases, err := s.Claim(t.Context(), ClaimOptions{Limit: 100})
		require.NoError(t, err)
		if len(leases) == 0 {
			break
		}
		taken += len(leases)
	}
	t.Logf("claimed %d of %d documents", taken, len(docs))
	cursor, err := s.executions.Find(t.Context(), document.ClaimParams{}.ClaimableFilter(s.now()))
	require.NoError(t, err)
	var left []bson.Raw
	require.NoError(t, cursor.All(t.Context(), &left))
	require.Empty(t, left)
}

// Locked executions are claimed only if nothing else is due. A claim that skips retries cannot know that,
// because retries may be due.
func TestClaimOfFirstAttemptsSkipsLockedExecutions(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	s, err := New(client, Config{Database: database, RelayKinds: KindOutbox})
	require.NoError(t, err)
	r, err := s.NewRelay(Handlers{Outbox: func(context.Context, OutboxEntry) error { return nil }}, RelayConfig{})
	require.NoError(t, err)
	_, err = s.Commit(t.Context(), &struct{ Header }{Header{ID: "o"}}, Changes{Emits: []Emit{{Event: 1}}})
	require.NoError(t, err)
	s.claims.lockedExecutions.recordClaimResult([]string{"o"}, nil)

	leases, _, err := relayLeaseSource{r}.Claim(t.Context(), oneFirstAttempt)
	require.NoError(t, err)
	require.Empty(t, leases)
	leases, _, err = relayLeaseSource{r}.Claim(t.Context(), runner.Demand{Limit: 1, Reserve: oneFirstAttempt.Reserve})
	require.NoError(t, err)
	require.Len(t, leases, 1)
}

func TestTimerPassingBackoffIsClaimedAsFirstAttempt(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	s, err := New(client, Config{Database: database, Clock: fixedClock, RelayKinds: KindOutbox | KindTimer})
	require.NoError(t, err)
	r, err := s.NewRelay(Handlers{
		Outbox: func(context.Context, OutboxEntry) error { return RetryAfter(time.Hour, errors.New("down")) },
		Timer:  func(context.Context, Timer) error { return nil },
	}, RelayConfig{TimersPassBackoff: true})
	require.NoError(t, err)
	exe := &struct{ Header }{Header{ID: "o"}}
	_, err = s.Commit(t.Context(), exe, Changes{Emits: []Emit{{Event: 1}}})
	require.NoError(t, err)
	_, err = r.Drain(t.Context())
	require.NoError(t, err)
	_, err = s.Commit(t.Context(), exe, Changes{Timers: []TimerOp{{Path: "late", FireAt: fixedClock.Now()}}})
	require.NoError(t, err)

	leases, _, err := relayLeaseSource{r}.Claim(t.Context(), oneFirstAttempt)
	require.NoError(t, err)
	require.Len(t, leases, 1)
	require.Len(t, leases[0].Timers, 1)
}

// oneFirstAttempt is the demand of a relay with one idle worker that prefers new work.
var oneFirstAttempt = runner.Demand{Limit: 1, FirstAttempts: true, Reserve: func(int) bool { return true }}

func TestStrayLeaseIsReleasedAfterAnOutageOfAnyLength(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	s, err := New(client, Config{Database: database, Clock: fixedClock, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	_, err = s.Commit(t.Context(), &struct{ Header }{Header{ID: "x"}}, Changes{Emits: []Emit{{Event: 1}}})
	require.NoError(t, err)
	claim := func() []*Lease {
		s.claims.extendTimeoutForClaimRetry(true)
		leases, err := s.Claim(t.Context(), ClaimOptions{})
		require.NoError(t, err)
		return leases
	}
	s.claims.timedOutClaims.trackedUntil = map[timedOutClaim]time.Time{{"x", claim()[0].Token}: time.Now().Add(-time.Hour)}

	unavailable, cancel := context.WithCancel(t.Context())
	cancel()
	_, err = s.releaseLeasesOfTimedOutClaims(unavailable)
	require.Error(t, err)
	leases := claim()
	require.Len(t, leases, 1)
	require.Equal(t, 1, leases[0].Attempt)
	require.Empty(t, s.claims.timedOutClaims.toCheck(false))
}

func TestOverdueClaimsAreBoundedAndWaitForAnUnavailableShard(t *testing.T) {
	t.Parallel()
	claims := timedOutClaims{trackedUntil: map[timedOutClaim]time.Time{{"recent", "t"}: time.Now().Add(time.Hour), {"overdue", "t"}: {}}}
	require.Len(t, claims.toCheck(true), 1)
	require.Len(t, claims.toCheck(false), 2)
	for i := range maxOverdueClaims {
		claims.trackedUntil[timedOutClaim{fmt.Sprint(i), "t"}] = time.Time{}
	}
	claims.dropOverdueIfTooMany()
	require.Len(t, claims.toCheck(false), 1)
}
