package mongostore

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/testenv/fuzzdocs"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The Go code and the server-side update each decide whether a document has due entries. If they disagree, an
// execution is never claimed, or a claim never returns.
func TestClaimDrainsAllMalformedVariants(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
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
		for _, variant := range fuzzdocs.Variants(doc) {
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
		leases := claimPatiently(t, s, 100)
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
	s, err := New(client, Config{Database: database, RelayKinds: KindOutbox, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	r, err := s.NewRelay(Handlers{Outbox: func(context.Context, OutboxEntry) error { return nil }}, RelayConfig{})
	require.NoError(t, err)
	_, err = s.Commit(t.Context(), &struct{ Header }{Header{ID: "o"}}, Changes{Emits: []Emit{{Event: 1}}})
	require.NoError(t, err)
	s.claims.lockedExecutions.recordClaimResult([]string{"o"}, nil)
	adminQueries{s}.ExtendClaimTimeout()

	leases, _, err := relayLeaseSource{r}.ClaimLeases(t.Context(), oneFirstAttempt)
	require.NoError(t, err)
	require.Empty(t, leases)
	leases, _, err = relayLeaseSource{r}.ClaimLeases(t.Context(), runner.Demand{Limit: 1, Reserve: oneFirstAttempt.Reserve})
	require.NoError(t, err)
	require.Len(t, leases, 1)
}

func TestTimerPassingBackoffIsClaimedAsFirstAttempt(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	s, err := New(client, Config{Database: database, Clock: fixedClock, RelayKinds: KindOutbox | KindTimer, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	r, err := s.NewRelay(Handlers{
		Outbox: func(context.Context, OutboxEntry) error { return RetryAfter(time.Hour, errors.New("down")) },
		Timer:  func(context.Context, Timer) error { return nil },
	}, RelayConfig{TimersPassBackoff: true})
	require.NoError(t, err)
	exe := &struct{ Header }{Header{ID: "o"}}
	_, err = s.Commit(t.Context(), exe, Changes{Emits: []Emit{{Event: 1}}})
	require.NoError(t, err)
	adminQueries{s}.ExtendClaimTimeout() // after a timeout, the last claim would skip the execution as locked
	_, err = r.Drain(t.Context())
	require.NoError(t, err)
	_, err = s.Commit(t.Context(), exe, Changes{Timers: []TimerOp{{Path: "late", FireAt: fixedClock.Now()}}})
	require.NoError(t, err)

	leases, _, err := relayLeaseSource{r}.ClaimLeases(t.Context(), oneFirstAttempt)
	require.NoError(t, err)
	require.Len(t, leases, 1)
	require.Len(t, leases[0].Timers, 1)
}

// oneFirstAttempt is the demand of a relay with one idle worker that prefers new work.
var oneFirstAttempt = runner.Demand{Limit: 1, FirstAttempts: true, Reserve: func(int) bool { return true }}

// storeWithStrayLeases returns a store whose claim has leased n executions, but timed out long ago.
func storeWithStrayLeases(t *testing.T, server *mongotest.Server, n int) *Store {
	t.Helper()
	client, database := server.Database(t)
	s, err := New(client, Config{Database: database, Clock: fixedClock, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	mongotest.Concurrently(n, func(i int) { assert.NoError(t, commitEvent(t.Context(), s, fmt.Sprint("stray-", i))) })
	s.claims.timedOutClaims.tracked = map[timedOutClaim]claimTracking{}
	for _, l := range claimPatiently(t, s, n) {
		s.claims.timedOutClaims.tracked[timedOutClaim{l.ExecutionID, l.Token}] = claimTracking{overdueAt: time.Now().Add(-time.Hour)}
	}
	require.Len(t, s.claims.timedOutClaims.tracked, n)
	return s
}

func commitEvent(ctx context.Context, s *Store, id string) error {
	_, err := s.Commit(ctx, &struct{ Header }{Header{ID: id}}, Changes{Emits: []Emit{{Event: 1}}})
	return err
}

func claimPatiently(t *testing.T, s *Store, limit int) []*Lease {
	t.Helper()
	adminQueries{s}.ExtendClaimTimeout()
	leases, err := s.Claim(t.Context(), ClaimOptions{Limit: limit})
	require.NoError(t, err)
	return leases
}

func TestStrayLeaseIsReleasedAfterAnOutageOfAnyLength(t *testing.T) {
	t.Parallel()
	for _, outage := range []time.Duration{0, 25 * time.Second, time.Hour} {
		s := storeWithStrayLeases(t, mongotest.Standalone(t), 3)
		unavailable, cancel := context.WithCancel(t.Context())
		cancel()
		_, err := s.Claim(unavailable, ClaimOptions{})
		require.Error(t, err)
		s.cfg.Clock = mongotest.FixedClock(s.cfg.Clock.Now().Add(outage))

		leases := claimPatiently(t, s, 10)

		require.Len(t, leases, 3)
		require.Equal(t, 1, leases[0].Attempt, "attempt after an outage of %s", outage)
		require.Empty(t, s.claims.timedOutClaims.tracked)
	}
}

func TestWakeUpDoesNotTakeOverAStrayLease(t *testing.T) {
	t.Parallel()
	s := storeWithStrayLeases(t, mongotest.Standalone(t), 1)
	s.cfg.Clock = mongotest.FixedClock(s.cfg.Clock.Now().Add(time.Hour))
	r, err := s.NewRelay(Handlers{
		Outbox: func(context.Context, OutboxEntry) error { return nil },
		Spawn:  func(context.Context, SpawnEntry) error { return nil },
		Timer:  func(context.Context, Timer) error { return nil },
	}, RelayConfig{})
	require.NoError(t, err)
	adminQueries{s}.ExtendClaimTimeout()

	leases, err := relayLeaseSource{r}.ClaimOne(t.Context(), "stray-0", runner.Demand{Limit: 1, Reserve: oneFirstAttempt.Reserve})

	require.NoError(t, err)
	require.Len(t, leases, 1)
	require.Equal(t, 1, leases[0].Attempt)
}

func TestLockedStrayLeaseIsReleasedLater(t *testing.T) {
	t.Parallel()
	s := storeWithStrayLeases(t, mongotest.ReplicaSet(t), 3)
	session, err := s.client.StartSession()
	require.NoError(t, err)
	defer session.EndSession(context.Background())
	require.NoError(t, session.StartTransaction())
	locking := mongo.NewSessionContext(t.Context(), session)
	_, err = s.Update(locking, "stray-0", &struct{ Header }{}, UpdateOptions{}, func(*Changes) error { return nil })
	require.NoError(t, err)
	s.claims.lockWait = maxTransactionLockWait
	s.claims.writeLatencyNanos.Store(0)

	_, err = s.releaseStrayLeases(t.Context(), true)
	require.True(t, mongo.IsTimeout(err), "%v", err)
	s.claims.timedOutClaims.endPostponements()
	found, err := s.releaseStrayLeases(t.Context(), false)
	require.NoError(t, err, "a repeated release must not fail a claim")
	require.False(t, found)

	require.NoError(t, session.AbortTransaction(t.Context()))
	s.cfg.Clock = mongotest.FixedClock(s.cfg.Clock.Now().Add(time.Hour))
	attempts := map[string]int{}
	for range 3 { // the release that timed out may still be applied during a claim
		for _, l := range claimPatiently(t, s, 10) {
			attempts[l.ExecutionID] = l.Attempt
		}
	}
	require.Equal(t, map[string]int{"stray-0": 1, "stray-1": 1, "stray-2": 1}, attempts)
}

func TestPostponedReleaseIsRepeatedOrForgotten(t *testing.T) {
	t.Parallel()
	s := storeWithStrayLeases(t, mongotest.Standalone(t), 2)
	claims := &s.claims.timedOutClaims
	strays := slices.Collect(maps.Keys(claims.tracked))
	claims.postpone(strays)
	require.NoError(t, s.Release(t.Context(), &Lease{ExecutionID: strays[0].executionID, Token: strays[0].leaseToken}))

	claims.endPostponements()
	adminQueries{s}.ExtendClaimTimeout()
	_, err := s.releaseStrayLeases(t.Context(), false)

	require.NoError(t, err)
	require.Empty(t, claims.tracked)
	require.Len(t, claimPatiently(t, s, 10), 2)
}

func TestLeaseThatCannotBeReadBackIsTracked(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	proxy := mongotest.NewProxy(t, server.Addr(t))
	client := server.Client(t, mongotest.Through(proxy), options.Client().SetRetryReads(false).SetRetryWrites(false))
	s, err := New(client, Config{Database: database, Clock: fixedClock, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	require.NoError(t, commitEvent(t.Context(), s, "x"))
	proxy.OnReply(mongotest.Always(mongotest.Cut, "findAndModify", "find"))

	_, err = s.claimExecution(t.Context(), "x", document.ClaimParams{LeaseFor: defaultLeaseDuration})

	require.Error(t, err)
	require.True(t, s.claims.timedOutClaims.containsExecution("x"))
}

func TestTimedOutClaimsAreBounded(t *testing.T) {
	t.Parallel()
	var state claimState
	for i := range maxTimedOutClaims + 10 {
		state.trackTimedOutClaim("t", fmt.Sprint(i))
	}
	require.Len(t, state.timedOutClaims.tracked, maxTimedOutClaims)
	require.True(t, state.timedOutClaims.containsExecution(fmt.Sprint(maxTimedOutClaims+9)))
}
