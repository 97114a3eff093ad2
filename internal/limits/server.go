package limits

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/wait"
)

// Runs changes the tickets of a queue's runs on behalf of a pass. Package flow implements it.
type Runs interface {
	// Admit gives a slot to those of the tickets that still wait, and wakes the run. isRated has an entry for each ticket.
	// It loads the run at once, and commits it if mayCommit reports true. Even without a ticket, that rewrites its index entries.
	Admit(ctx context.Context, run string, isRated map[string]bool, mayCommit func() bool) error
	// Revoke takes back the slots of a run's steps, unless the run is leased.
	Revoke(ctx context.Context, run string) error
}

// Server performs the passes of all stored limits of a queue for one engine. Only one call of Run or Drain may be active.
type Server struct {
	limits         *Set
	runUpdater     Runs
	declaredQuotas map[string]Quotas
	pollEvery      time.Duration
	relay          *mongostore.Relay

	hasMarkedQueueAsLimited bool
	hasStoredQuotasOf       map[string]bool   // the declared limits whose quotas this server has stored
	statusByLimit           map[string]string // the status of each stored limit
	limitsListedAt          time.Time
	nudgeTimeout            time.Duration   // constant during Run or Drain
	stopping                <-chan struct{} // constant during Run or Drain
}

const (
	maxLimitLeaseDuration = 5 * time.Second // a crash during a pass stops the limit for that long
	defaultPollEvery      = 5 * time.Second
	// listLimitsInterval is how often Run looks for limits that other engines have declared, and for holders whose nudges were lost.
	listLimitsInterval = 30 * time.Second
)

// NewServer returns a server that stores the declared quotas. pollEvery and leaseFor are those of the engine.
func (s *Set) NewServer(runs Runs, declared map[string]Quotas, pollEvery, leaseFor time.Duration) (*Server, error) {
	srv := &Server{
		limits: s, runUpdater: runs, declaredQuotas: declared, pollEvery: cmp.Or(pollEvery, defaultPollEvery),
		hasStoredQuotasOf: map[string]bool{},
	}
	handlers := mongostore.Handlers{Timer: srv.handleTimer, Outbox: func(context.Context, mongostore.OutboxEntry) error { return nil }}
	relay, err := s.limitStore.NewRelay(handlers, mongostore.RelayConfig{
		Workers: 64, MaxAttempts: -1, PollEvery: pollEvery, StopTimeout: time.Second, StuckAfter: -1,
		LeaseFor: min(cmp.Or(leaseFor, maxLimitLeaseDuration), maxLimitLeaseDuration),
		Backoff:  func(attempt int) time.Duration { return min(time.Duration(attempt)*100*time.Millisecond, time.Second) },
	})
	if err != nil {
		return nil, err
	}
	srv.relay = relay
	return srv, nil
}

// Run performs passes until ctx is done. Server errors do not stop it.
func (s *Server) Run(ctx context.Context) {
	s.nudgeTimeout, s.stopping, s.limitsListedAt = maxWaitForNextNudge, ctx.Done(), time.Time{}
	var background sync.WaitGroup
	defer background.Wait()
	background.Go(func() {
		if err := s.relay.Run(ctx); err != nil {
			s.limits.log.Error("flow: cannot serve the limits", "error", err)
		}
	})
	background.Go(func() { s.warnOfMissingIndexes(ctx) })
	for {
		if err := s.pollLimits(ctx, time.Since(s.limitsListedAt) >= listLimitsInterval); err != nil && ctx.Err() == nil {
			s.limits.log.Warn("flow: failed to check the limits; will retry", "error", err)
		}
		if !wait.For(ctx, s.pollEvery) {
			return
		}
	}
}

func (s *Server) warnOfMissingIndexes(ctx context.Context) {
	ctx, cancel := s.limits.runStore.WithOpTimeout(ctx)
	defer cancel()
	runs := s.limits.runStore.Executions().Collection
	if missing := indexes.MissingNames(ctx, runs, indexes.Tickets); len(missing) > 0 {
		s.limits.log.Warn("flow: the indexes for limits are missing, so queries scan the collection: call Engine.Setup",
			"collection", runs.Name())
	}
}

// Drain alternates passes with drainRuns until that has nothing to do, and returns the sum of its results.
func (s *Server) Drain(ctx context.Context, drainRuns func(context.Context) (int, error)) (total int, err error) {
	s.nudgeTimeout, s.stopping = 0, ctx.Done()
	for {
		if err := cmp.Or(s.pollLimits(ctx, true), s.limits.Flush(ctx)); err != nil {
			return total, err
		}
		if _, err := s.relay.Drain(ctx); err != nil {
			return total, err
		}
		stop := s.drainOnNudges(ctx)
		n, err := drainRuns(ctx)
		stop()
		if total += n; err != nil || n == 0 {
			return total, err
		}
	}
}

// drainOnNudges performs the passes that this process asks for, so that a slot is used again while other runs still execute.
func (s *Server) drainOnNudges(ctx context.Context) (stop func()) {
	sent, quit := make(chan struct{}, 1), make(chan struct{})
	stopListening := s.limits.listenForSends(sent)
	var background sync.WaitGroup
	background.Go(func() {
		for {
			select {
			case <-sent:
				_, _ = s.relay.Drain(ctx) // Drain repeats this, and returns the error
			case <-quit:
				return
			}
		}
	})
	return func() { stopListening(); close(quit); background.Wait() }
}

// pollLimits stores the declared quotas, and nudges the limits that have waiting tickets, in case a nudge was lost.
func (s *Server) pollLimits(ctx context.Context, mustList bool) (failures error) {
	if mustList {
		stored, err := s.limits.readLimitStatuses(ctx)
		if err != nil {
			return err
		}
		s.statusByLimit, s.limitsListedAt = stored, time.Now()
	}
	failures = s.storeDeclaredQuotas(ctx)
	for name, status := range s.statusByLimit {
		needsPass := mustList && status == statusBusy
		if !needsPass {
			var err error
			needsPass, err = s.limits.hasWaiters(ctx, name)
			failures = cmp.Or(failures, err)
		}
		if needsPass {
			failures = cmp.Or(failures, internalsOf(s.limits.limitStore).Nudge(ctx, name)) // not in the background: Drain must report an error
		}
	}
	return failures
}

// storeDeclaredQuotas stores the quotas of each limit once, so that they do not alternate during a deploy. It does so again if they
// were lost. A damaged limit is left to an operator.
func (s *Server) storeDeclaredQuotas(ctx context.Context) (failures error) {
	if !s.hasMarkedQueueAsLimited && len(s.declaredQuotas) > 0 {
		if err := s.limits.markQueueAsLimited(ctx); err != nil {
			return err
		}
		s.hasMarkedQueueAsLimited = true
	}
	for name, quotas := range s.declaredQuotas {
		status, exists := s.statusByLimit[name]
		if s.hasStoredQuotasOf[name] && exists && status != statusUndeclared {
			continue
		}
		if err := s.limits.declareLimit(ctx, name, quotas, s.hasStoredQuotasOf[name] && !exists); err == nil {
			s.hasStoredQuotasOf[name], s.statusByLimit[name] = true, statusBusy // it may have holders
		} else if !s.reportIfDamaged(err) {
			failures = cmp.Or(failures, err)
		}
	}
	return failures
}

func (s *Server) reportIfDamaged(err error) (isDamaged bool) {
	var damage *mongostore.DamagedError
	if isDamaged = errors.As(err, &damage); isDamaged {
		s.limits.cfg.OnDamaged(damage)
		s.limits.log.Error("flow: a limit is damaged, and admits nothing until it is repaired", "limit", damage.ExecutionID, "error", err)
	}
	return isDamaged
}
