package monitortest

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// laggingClock runs at the speed of the system's clock, behind it. The lag only shrinks, and is never negative.
type laggingClock struct {
	mu  sync.Mutex
	lag time.Duration
}

func (c *laggingClock) Now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return time.Now().Add(-c.lag)
}

func (c *laggingClock) advance(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lag = max(c.lag-max(d, 0), 0)
}

// stagedHistory plays the service's last day.
type stagedHistory struct {
	*stagedService
	t      testing.TB
	now    time.Time
	events []stagedEvent
	random *rand.Rand
	lastID int
}

type stagedEvent struct {
	at    time.Time
	apply func()
}

const outageAge = 9 * time.Minute

var (
	stagedTenants   = []string{"acme", "globex", "initech", "umbrella", "stark"}
	stagedQuestions = []string{
		"What is our refund policy?", "Which customers asked about single sign-on last month?", "Draft a reply to ticket 8812",
		"How do I rotate an API key?", "Compare the Q3 and Q4 churn reports",
	}
)

func (s *Staged) playHistory(t testing.TB) {
	t.Helper()
	clock := &laggingClock{lag: 24 * time.Hour}
	// The steps advance the clock while other runs are leased.
	h := &stagedHistory{stagedService: s.newService(t, clock, time.Hour, clock.advance), t: t, now: time.Now(), lastID: 7000}
	h.random = rand.New(rand.NewPCG(1, 2))
	require.NoError(t, errors.Join(h.store.Setup(t.Context()), h.agents.Setup(t.Context()), h.billing.Setup(t.Context())))
	h.planTraffic()
	h.planIncidents()
	slices.SortStableFunc(h.events, func(a, b stagedEvent) int { return a.at.Compare(b.at) })
	for _, event := range h.events {
		clock.advance(event.at.Sub(clock.Now()))
		event.apply()
		for _, e := range []*flow.Engine{h.agents, h.billing} {
			_, err := e.Drain(t.Context())
			require.NoError(t, err)
		}
	}
}

func (h *stagedHistory) plan(age time.Duration, apply func()) {
	h.events = append(h.events, stagedEvent{h.now.Add(-age), apply})
}

func (h *stagedHistory) planTraffic() {
	h.plan(24*time.Hour, func() {}) // starts the schedules
	for hours := range 24 {
		h.events = append(h.events, stagedEvent{h.now.Truncate(time.Hour).Add(-time.Duration(hours) * time.Hour), func() {}})
		if hours > 0 {
			h.plan(time.Duration(hours)*time.Hour+time.Duration(h.random.IntN(50))*time.Minute, func() { h.startTraffic(hours) })
		}
	}
	for i, minutes := range []time.Duration{56, 48, 41, 33, 27, 19, 14} {
		h.plan(minutes*time.Minute, func() { h.startTraffic(i) })
	}
	h.plan(25*time.Minute, func() {
		h.start(h.research, "research-q4-churn", stagedRequest{Tenant: "stark", Question: stagedQuestions[4], Review: true})
	})
}

// startTraffic starts a few ordinary runs. n selects the rarer ones.
func (h *stagedHistory) startTraffic(n int) {
	for range 1 + h.random.IntN(4) {
		h.start(h.answer, h.nextID("answer"), h.nextQuestion())
	}
	bill := stagedRequest{Tenant: stagedTenants[n%5], Card: "visa-4242", Cents: 1900 + h.random.IntN(40000), Address: &stagedAddress{"DE"}}
	if n%8 == 3 {
		bill.Card = declinedCard
	}
	h.start(h.invoice, h.nextID("invoice"), bill)
	switch n % 6 {
	case 1:
		h.start(h.research, h.nextID("research"), h.nextQuestion())
	case 2, 4:
		h.start(h.sync, h.nextID("sync"), stagedRequest{Tenant: "acme"})
	case 5:
		h.start(h.answer, h.nextID("answer"), stagedRequest{Tenant: "initech", Question: oversizeQuestion})
	}
}

func (h *stagedHistory) planIncidents() {
	ctx, s := h.t.Context(), h.staged
	h.plan(5*time.Hour+10*time.Minute, func() { require.NoError(h.t, h.billing.Cancel(ctx, "schedule "+StagedSchedule)) })

	h.plan(95*time.Minute, func() { h.start(h.sync, StagedPausedRun, stagedRequest{Tenant: StagedTenant, FullSync: true}) })
	h.plan(94*time.Minute, func() {
		_, err := h.agents.Store().Pause(ctx, StagedPausedRun)
		require.NoError(h.t, err)
	})
	for _, minutes := range []time.Duration{82, 67, 52, 37, 22} {
		h.plan(minutes*time.Minute, func() {
			s.QueuedRuns = append(s.QueuedRuns, h.start(h.sync, h.nextID("sync"), stagedRequest{Tenant: StagedTenant}))
		})
	}

	h.plan(38*time.Minute, func() { h.startBatch(StagedBatch, "initech", StagedBatchRuns) })
	h.plan(30*time.Minute, func() { h.startBatch(StagedOtherBatch, "umbrella", StagedOtherBatchRuns) })

	h.plan(11*time.Minute, func() {
		h.start(h.invoice, StagedBlockedRun, stagedRequest{Tenant: "hooli", Card: "visa-4242", Cents: 12900})
	})

	for _, age := range []time.Duration{outageAge, outageAge - time.Minute, outageAge - 2*time.Minute} {
		h.plan(age, func() {
			s.isProviderDown.Store(true)
			for range StagedOutageRuns / 3 {
				s.OutageRuns = append(s.OutageRuns, h.start(h.answer, h.nextID("answer"), h.nextQuestion()))
			}
		})
	}
	h.plan(4*time.Minute, func() {})  // further attempts
	h.plan(15*time.Second, func() {}) // leaves no retry overdue
}

func (h *stagedHistory) nextID(prefix string) string {
	h.lastID++
	return fmt.Sprint(prefix, "-", h.lastID)
}

func (h *stagedHistory) nextQuestion() stagedRequest {
	pick := func(texts []string) string { return texts[h.random.IntN(len(texts))] }
	return stagedRequest{Tenant: pick(stagedTenants), Question: pick(stagedQuestions)}
}

// start returns id.
func (h *stagedHistory) start(w *flow.Workflow[stagedRequest, string], id string, in stagedRequest) string {
	opts := flow.StartOptions{Labels: map[string]string{"tenant": in.Tenant}}
	if w == h.sync {
		opts.Ticket = flow.Ticket{Limit: StagedLimit, Key: in.Tenant}
	}
	_, err := w.Start(h.t.Context(), id, in, opts)
	require.NoError(h.t, err)
	return id
}

func (h *stagedHistory) startBatch(batch, tenant string, runs int) {
	opts := flow.StartOptions{Labels: map[string]string{"tenant": tenant, StagedBatchLabel: batch}}
	errs, firstID := make([]error, runs), h.lastID+1
	h.lastID += runs
	mongotest.Concurrently(runs, func(i int) {
		in := stagedRequest{Tenant: tenant, File: fmt.Sprintf("contracts/%04d.pdf", i+1)}
		_, errs[i] = h.importFile.Start(h.t.Context(), fmt.Sprint("import-", firstID+i), in, opts)
	})
	require.NoError(h.t, errors.Join(errs...))
}
