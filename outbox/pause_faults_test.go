package outbox_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

const codeHostUnreachable = 6

func TestPauseFaults(t *testing.T) { runLarge(t, pauseFaultTests) }

// pauseAndResumeWithLoss loses each write of a pause and a resume, and then repeats the call as its error advises.
func pauseAndResumeWithLoss(t *testing.T, b *bundle, isApplied bool) {
	b.append(t, msg("e", ""))
	s, proxy := b.proxiedStoreNoRetries(t)
	lose := proxy.OnRequest
	if isApplied {
		lose = proxy.OnReply
	}
	pause := func(ctx context.Context, handler string) (bool, error) { return s.PauseHandler(ctx, handler, "") }
	for i, change := range []func(context.Context, string) (bool, error){pause, s.ResumeHandler} {
		lose(mongotest.Once(mongotest.Cut, "findAndModify"))
		_, err := change(t.Context(), "h")
		require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
		changed, err := change(t.Context(), "h")
		require.NoError(t, err)
		require.Equal(t, !isApplied, changed)
		require.Len(t, b.pauses(t), 1-i)
	}
	require.Equal(t, 1, b.claimOne(t).Attempt)
}

var pauseFaultTests = tests{
	"LostRequest": func(t *testing.T, b *bundle) { pauseAndResumeWithLoss(t, b, false) },
	"LostReply":   func(t *testing.T, b *bundle) { pauseAndResumeWithLoss(t, b, true) },

	"TheDriversResendReportsTheChange": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", ""))
		s, proxy := b.storeBehindProxy(t)
		proxy.OnReply(mongotest.Once(mongotest.Cut, "findAndModify"))
		changed, err := s.PauseHandler(t.Context(), "h", "")
		require.NoError(t, err)
		require.True(t, changed)
	},

	"NoChangeIsConfirmedByALinearizableRead": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", ""))
		b.pause(t, "h")
		s, proxy := b.proxiedStoreNoRetries(t)
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if level, _ := m.Request.Lookup("readConcern", "level").StringValueOK(); level == "linearizable" {
				return mongotest.Reject(codeHostUnreachable)
			}
			return mongotest.Pass
		})
		_, err := s.PauseHandler(t.Context(), "h", "")
		require.Error(t, err)
	},

	"AClaimThatCannotReadThePausesFails_AndUsesNoAttempt": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		s, proxy := b.proxiedStoreNoRetries(t)
		code := codeHostUnreachable
		if mongotest.WantsSharded() {
			code = mongox.CodeUnauthorized // behind a router, an outage does not stop claims
		}
		proxy.OnRequest(rejectRecordReads(code, 1000))
		_, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
		require.ErrorContains(t, err, "read the paused handlers")
		require.Equal(t, 1, b.claimOne(t).Attempt)
	},

	"BehindARouterTheLastReadServesDuringAnOutage": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 3, "h", "paused")...)
		b.pause(t, "paused")
		s, proxy := b.proxiedStoreNoRetries(t)
		s.AssumeMongos()
		s.SetWallClock(b.clock.Now)
		opts := outbox.ClaimOptions{Handlers: []string{"h", "paused"}, Limit: 1, LeaseFor: time.Hour}
		for _, want := range []string{"h:e-0", "h:e-1", "h:e-2"} {
			ds, err := s.Claim(t.Context(), opts)
			require.NoError(t, err)
			require.Equal(t, []string{want}, idsOf(ds))
			proxy.OnRequest(rejectRecordReads(codeHostUnreachable, 1000))
			b.clock.Advance(time.Minute)
		}
	},

	"DamagedPausesStopClaims": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", ""))
		b.pause(t, "h")
		edit(t, b.keys, "", kv("$set", kv("pauses.0.since", true)))
		_, err := b.store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
		require.ErrorContains(t, err, "is damaged")
	},

	"ACallInProgressFinishes_AndIsStillReportedIfItHangs": func(t *testing.T, b *bundle) {
		bus := b.program(t)
		subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
			_, err := b.store.PauseHandler(ctx, "h", "")
			b.clock.Advance(time.Second)
			assert.Eventually(t, func() bool {
				stuck, err := b.store.Stuck(ctx, outbox.StuckOptions{})
				return err == nil && len(stuck.Items) == 1
			}, time.Minute, 20*time.Millisecond)
			return err
		}, outbox.SubscribeOptions{StuckAfter: time.Millisecond})
		b.publish(t, bus, outbox.PublishOptions{Key: "k"}, orders(2)...)
		require.Equal(t, 1, drain(t, bus))
	},
}
