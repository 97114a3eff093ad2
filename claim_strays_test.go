package mongostore

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The server applies each write, but no reply arrives, as when the majority lags. The store makes no further claim, so only the end of the
// lease's usable time can cause the release.
func TestUnconfirmedLeaseIsReleasedBeforeItExpires(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for most of a lease")
	const leaseFor = 2 * time.Second
	for name, takeLease := range map[string]func(*testing.T, *Relay, func()) ([]*Lease, error){
		"Claim": func(t *testing.T, r *Relay, beginLag func()) ([]*Lease, error) {
			if err := commitEvent(t.Context(), r.store, "x"); err != nil {
				return nil, err
			}
			beginLag()
			return r.store.Claim(t.Context(), ClaimOptions{LeaseFor: leaseFor})
		},
		"Wakeup": func(t *testing.T, r *Relay, beginLag func()) ([]*Lease, error) {
			if err := commitEvent(t.Context(), r.store, "x"); err != nil {
				return nil, err
			}
			beginLag()
			return relayLeaseSource{r}.ClaimOne(t.Context(), "x", runner.Demand{Limit: 1, Reserve: oneFirstAttempt.Reserve})
		},
		"Handover": func(t *testing.T, r *Relay, beginLag func()) ([]*Lease, error) {
			mongotest.RunInBackground(t, r.Run)
			hasFreeWorker := func() bool {
				worker := r.runner.Reserve()
				if worker != nil {
					worker.End()
				}
				return worker != nil
			}
			assert.Eventually(t, hasFreeWorker, mongotest.Timeout, time.Millisecond)
			beginLag()
			return nil, commitEvent(t.Context(), r.store, "x")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := mongotest.Standalone(t)
			direct, database := server.Database(t)
			proxy := mongotest.NewProxy(t, server.Addr(t))
			s, err := New(server.Client(t, mongotest.Through(proxy)), Config{
				Database: database, Clock: fixedClock, OpTimeout: 2 * mongotest.Timeout, RelayKinds: KindOutbox,
			})
			require.NoError(t, err)
			r, err := s.NewRelay(Handlers{Outbox: func(context.Context, OutboxEntry) error { return nil }}, RelayConfig{LeaseFor: leaseFor})
			require.NoError(t, err)
			executions := direct.Database(database).Collection("executions")
			storedToken := func() string {
				doc, _ := executions.FindOne(t.Context(), bson.D{}).Raw()
				return document.LeaseOf(doc).Token
			}
			tokens := make(chan string, 100)
			lagEnded := make(chan struct{})
			beginLag := func() {
				proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
					collection, _ := m.Request.Lookup(m.Command).StringValueOK()
					if m.Command == "find" || collection != "executions" {
						return mongotest.Pass
					}
					if token := storedToken(); token != "" {
						tokens <- token
					}
					return mongotest.Hold(lagEnded)
				})
			}
			returned := make(chan []*Lease, 1)
			go func() {
				leases, err := takeLease(t, r, beginLag)
				if len(leases) == 0 && name != "Handover" { // the execution is due, so the claim must not report otherwise
					assert.True(t, mongo.IsTimeout(err), "%v", err)
				}
				returned <- leases
			}()

			unconfirmed := mongotest.Receive(t, tokens)
			assert.Eventually(t, func() bool { return storedToken() != unconfirmed }, mongotest.Timeout, 10*time.Millisecond)
			close(lagEnded)

			for _, l := range mongotest.Receive(t, returned) {
				require.NotEqual(t, unconfirmed, l.Token, "the claim has returned a lease that it has released")
				require.Equal(t, 1, l.Attempt)
			}
		})
	}
}

func TestStrayLeaseThatOnlyThePrimaryHasIsReleased(t *testing.T) {
	t.Parallel()
	server := mongotest.ReplicaSet(t)
	direct, database := server.Database(t)
	proxy := mongotest.NewProxy(t, server.Addr(t))
	s, err := New(server.Client(t, mongotest.Through(proxy)), Config{Database: database, Clock: fixedClock, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	require.NoError(t, commitEvent(t.Context(), s, "x"))
	stale := mongotest.NewStaleReads(t, direct)
	s.claims.trackTimedOutClaim(claimPatiently(t, s, 1)[0].Token, "x")
	stale.FailOver()
	proxy.OnRequest(stale.Serve)

	leases := claimPatiently(t, s, 1)

	require.Len(t, leases, 1)
	require.Equal(t, 1, leases[0].Attempt)
}

// The first write never arrives, and the clock passes the end of its lease while the claim waits.
func TestRepeatedClaimTakesAWholeLease(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for a timeout")
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	proxy := mongotest.NewProxy(t, server.Addr(t))
	var clock shiftedClock
	s, err := New(server.Client(t, mongotest.Through(proxy)), Config{Database: database, Clock: &clock, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	require.NoError(t, commitEvent(t.Context(), s, "x"))
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "update" && clock.shift.CompareAndSwap(0, int64(time.Hour)) {
			return mongotest.Drop
		}
		return mongotest.Pass
	})

	leases, err := s.Claim(t.Context(), ClaimOptions{})

	require.NoError(t, err)
	require.Len(t, leases, 1)
	require.WithinDuration(t, clock.Now().Add(defaultLeaseDuration), leases[0].Until, time.Millisecond)
}

type shiftedClock struct{ shift atomic.Int64 }

func (c *shiftedClock) Now() time.Time { return fixedClock.Now().Add(time.Duration(c.shift.Load())) }
