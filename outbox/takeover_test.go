package outbox_test

import (
	"bytes"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// TestTakeover covers claims whose first attempt to take over expired leases times out.
func TestTakeover(t *testing.T) { run(t, takeoverTests) }

// lock writes the deliveries in a transaction that stays open, as a killed worker's does.
func (b *bundle) lock(t testing.TB, ds ...*outbox.Delivery) {
	t.Helper()
	ctx, _ := b.begin(t)
	require.NoError(t, b.store.Complete(ctx, ds...))
}

// probingStore returns a store behind a proxy, whose time budget for lock probes follows the bundle's clock.
func (b *bundle) probingStore(t testing.TB, opts ...*options.ClientOptions) (*outbox.Store, *mongotest.Proxy) {
	t.Helper()
	s, proxy := b.storeBehindProxy(t, opts...)
	s.SetWallClock(b.clock.Now)
	return s, proxy
}

func claimIDs(t testing.TB, s *outbox.Store, limit int) []string {
	t.Helper()
	ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}, Limit: limit})
	require.NoError(t, err)
	return idsOf(ds)
}

func isProbe(command bson.Raw) bool { return command.Lookup("startTransaction").Type != 0 }

// rejectProbe makes a probe fail by sending it twice: its session has then already started that transaction.
var rejectProbe = mongotest.Twice

var takeoverTests = tests{
	"ProbesOnceIfNothingIsLocked": func(t *testing.T, b *bundle) {
		ds := b.createExpiredLeases(t, 40)
		s, proxy := b.probingStore(t)
		proxy.OnRequest(mongotest.Once(mongotest.Drop, "update"))
		require.Equal(t, idsOf(ds), claimIDs(t, s, 40))
		require.LessOrEqual(t, proxy.Seen("abortTransaction"), 1)
	},

	"ProbesTwoAtATime": func(t *testing.T, b *bundle) {
		ds := b.createExpiredLeases(t, 12)
		b.lock(t, ds[0])
		var sent mongotest.Commands
		s, _ := b.probingStore(t, options.Client().SetMonitor(sent.Monitor()))
		require.Equal(t, idsOf(ds[1:]), claimIDs(t, s, 12))
		open := map[string]bool{}
		for _, c := range sent.Commands() {
			if session := c.Body.Lookup("lsid").String(); isProbe(c.Body) {
				open[session] = true
			} else if c.Name == "abortTransaction" {
				delete(open, session)
			}
			require.LessOrEqual(t, len(open), 2)
		}
		require.Empty(t, open)
	},

	"StopsProbingWhenItsTimeBudgetIsSpent": func(t *testing.T, b *bundle) {
		ds := b.createExpiredLeases(t, 12)
		b.lock(t, ds[11])
		s, proxy := b.probingStore(t)
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "findAndModify" {
				b.clock.Advance(2300 * time.Millisecond)
			}
			return mongotest.Pass
		})
		require.NotEmpty(t, claimIDs(t, s, 12))
		require.LessOrEqual(t, proxy.Seen("findAndModify"), 2)
	},

	"AFailedProbeKeepsTheResultsOfTheOthers": func(t *testing.T, b *bundle) {
		ds := b.createExpiredLeases(t, 5)
		b.lock(t, ds[0])
		s, proxy := b.probingStore(t)
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "findAndModify" && bytes.Contains(m.Request, []byte(ds[1].ID)) {
				return rejectProbe
			}
			return mongotest.Pass
		})
		require.Equal(t, idsOf(ds[2:]), claimIDs(t, s, 5))
	},

	"AFailedProbeKeepsThePendingDeliveries": func(t *testing.T, b *bundle) {
		b.lock(t, b.createExpiredLeases(t, 1)...)
		b.append(t, msg("fresh", ""))
		s, proxy := b.probingStore(t)
		proxy.OnRequest(mongotest.Always(rejectProbe, "findAndModify"))
		require.Equal(t, []string{"h:fresh"}, claimIDs(t, s, 2))
	},

	// An abort that gave up would leave the delivery locked.
	"TheAbortOfAProbeIsRepeatedAfterATimeout": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "waits for a timeout")
		ds := b.createExpiredLeases(t, 2)
		b.lock(t, ds[0])
		s, proxy := b.probingStore(t)
		var isDropped atomic.Bool
		var probes sync.Map // sessions that have locked the second delivery
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			session := m.Request.Lookup("lsid").String()
			if m.Command == "findAndModify" && bytes.Contains(m.Request, []byte(ds[1].ID)) {
				probes.Store(session, true)
			}
			if _, isProbe := probes.Load(session); isProbe && m.Command == "abortTransaction" && !isDropped.Swap(true) {
				return mongotest.Drop
			}
			return mongotest.Pass
		})
		require.Equal(t, idsOf(ds[1:]), claimIDs(t, s, 2))
		require.True(t, isDropped.Load())
	},

	"ClaimWithLimitOneSkipsThreeLockedDeliveries": func(t *testing.T, b *bundle) {
		ds := b.createExpiredLeases(t, 4)
		b.lock(t, ds[:3]...)
		s, _ := b.probingStore(t)
		require.Equal(t, idsOf(ds[3:]), claimIDs(t, s, 1))
	},

	"TheNextClaimContinuesBehindTheLockedDeliveries": func(t *testing.T, b *bundle) {
		const locked = 25 // more than a claim with Limit 1 probes
		ds := b.createExpiredLeases(t, locked+1)
		b.lock(t, ds[:locked]...)
		s, _ := b.probingStore(t)
		require.Empty(t, claimIDs(t, s, 1))
		s.EndLockPause("h")
		require.Equal(t, idsOf(ds[locked:]), claimIDs(t, s, 1))
	},

	"TheLocksOfOneHandlerDoNotPauseAnother": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "", "g"))
		b.claimOne(t, "g")
		b.lock(t, b.createExpiredLeases(t, 25)...)
		b.store, _ = b.probingStore(t)
		require.Empty(t, b.claim(t, 1))
		b.claimOne(t, "g")
	},
}
