package limits

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// Runs changes the tickets of a queue's runs on behalf of a pass. Package flow implements it.
type Runs interface {
	// Admit marks waiting tickets of a run as admitted, and wakes the run. isRated maps the ID of each ticket to whether it counts against
	// a rate. Admit loads the run, calls mayCommit, which may block, and commits the run only if the result is true. With no tickets, the
	// commit just rewrites the run's index entries.
	Admit(ctx context.Context, run string, isRated map[string]bool, mayCommit func() bool) error
	// Revoke takes back the slots of a run's steps. It does nothing if the run is leased, because a step may then be using its slot.
	Revoke(ctx context.Context, run string) error
}

// Server performs the passes of all stored limits of a queue for one engine. Only one call of Run or Drain may be active.
type Server struct {
	limits         *Set
	runUpdater     Runs
	declaredQuotas map[string]Quotas
	pollEvery      time.Duration
	relay          *mongostore.Relay
	fullKeys       sync.Map // limit name -> the fullKeys of this Server's latest pass
	pausedByLimit  sync.Map // limit name -> pausedWaiters

	hasMarkedQueueAsLimited bool
	limitsWithStoredQuotas  map[string]bool   // the names of the limits whose declared quotas this Server has stored
	statusByLimit           map[string]string // the status of each stored limit
	limitsListedAt          time.Time
	nudgeTimeout            time.Duration   // how long a passLoop waits for another nudge; Run and Drain set it before any pass
	stopping                <-chan struct{} // closed when the context of the current Run or Drain ends
}

const (
	// DefaultLeaseFor is short, because a limit admits nothing for up to this long if a process crashes during a pass.
	DefaultLeaseFor  = 5 * time.Second
	defaultPollEvery = 5 * time.Second
	stopTimeout      = time.Second // how long a pass may continue after the context of Run has ended
	// listLimitsInterval is how often Run lists the stored limits, to find those that other engines have declared. Run then also nudges
	// each limit that has holders, in case a run has finished and its nudge was lost.
	listLimitsInterval = 30 * time.Second
)

// NewServer returns a Server whose Run and Drain store the declared quotas. A zero duration means the default.
func (s *Set) NewServer(runs Runs, declared map[string]Quotas, pollEvery, leaseFor time.Duration) (*Server, error) {
	srv := &Server{
		limits: s, runUpdater: runs, declaredQuotas: declared, pollEvery: cmp.Or(pollEvery, defaultPollEvery),
		limitsWithStoredQuotas: map[string]bool{},
	}
	handlers := mongostore.Handlers{Timer: srv.handleTimer, Outbox: func(context.Context, mongostore.OutboxEntry) error { return nil }}
	relay, err := s.limitStore.NewRelay(handlers, mongostore.RelayConfig{
		Workers: 64, MaxAttempts: -1, PollEvery: pollEvery, StopTimeout: stopTimeout, StuckAfter: -1,
		LeaseFor: cmp.Or(leaseFor, DefaultLeaseFor),
		Backoff:  func(attempt int) time.Duration { return min(time.Duration(attempt)*100*time.Millisecond, time.Second) },
		Observe: func(e mongostore.RelayEvent) {
			if e.What == "lease_lost" {
				s.log.Warn("flow: a limit's lease was lost; if writes are slow, raise Options.LimitLeaseFor", "limit", e.Key)
			}
		},
	})
	if err != nil {
		return nil, err
	}
	srv.relay = relay
	return srv, nil
}

// Run performs passes until ctx is done. It logs database errors and tries again.
func (s *Server) Run(ctx context.Context) {
	s.nudgeTimeout = maxWaitForNextNudge
	s.stopping = ctx.Done()
	s.limitsListedAt = time.Time{}
	var background sync.WaitGroup
	defer background.Wait()
	background.Go(func() {
		if err := s.relay.Run(ctx); err != nil {
			s.limits.log.Error("flow: cannot serve the limits", "error", err)
		}
	})
	background.Go(func() { s.warnOfMissingIndexes(ctx) })
	defer s.beginDirectPasses(ctx)()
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

// Drain performs the due passes and then calls drainRuns, which executes runs and returns how much work it did. It repeats both until
// drainRuns returns 0, and returns the sum of the counts.
func (s *Server) Drain(ctx context.Context, drainRuns func(context.Context) (int, error)) (total int, err error) {
	s.nudgeTimeout = 0
	s.stopping = ctx.Done()
	poll := func(ctx context.Context) error { return s.pollLimits(ctx, true) }
	for {
		if err := cmp.Or(mongox.Retry(ctx, poll), s.limits.Flush(ctx)); err != nil {
			return total, err
		}
		if _, err := s.relay.Drain(ctx); err != nil {
			return total, err
		}
		stop := s.drainOnNudges(ctx)
		n, err := drainRuns(ctx)
		stop()
		total += n
		if err != nil || n == 0 {
			return total, err
		}
	}
}

// drainOnNudges performs the due passes whenever this process sends a nudge, until stop is called. Without it, a slot that one run frees
// during Drain would stay unused until the slowest of the other runs has returned.
func (s *Server) drainOnNudges(ctx context.Context) (stop func()) {
	sent := make(chan struct{}, 1)
	quit := make(chan struct{})
	stopListening := s.limits.listenForSends(sent)
	var background sync.WaitGroup
	background.Go(func() {
		for {
			select {
			case <-sent:
				_, _ = s.relay.Drain(ctx) // the error can be ignored: Server.Drain repeats this call later, and returns the error if it recurs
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
		s.statusByLimit = stored
		s.limitsListedAt = time.Now()
	}
	failures = s.storeDeclaredQuotas(ctx)
	for name, status := range s.statusByLimit {
		needsPass := mustList && (status == statusBusy || status == statusSplit)
		if !needsPass {
			var err error
			needsPass, err = s.limits.hasWaiters(ctx, name)
			failures = cmp.Or(failures, err)
		}
		if needsPass {
			failures = cmp.Or(failures, s.limits.storeNudge(ctx, name, nil)) // unlike Set.Nudge, this returns errors
		}
	}
	return failures
}

// storeDeclaredQuotas stores this engine's quotas for each limit once, and again only if the limit has lost them. If every poll stored
// them, old and new engines would keep overwriting each other's quotas during a deploy. A damaged limit is reported and skipped.
func (s *Server) storeDeclaredQuotas(ctx context.Context) (failures error) {
	if !s.hasMarkedQueueAsLimited && len(s.declaredQuotas) > 0 {
		if err := s.limits.markQueueAsLimited(ctx); err != nil {
			return err
		}
		s.hasMarkedQueueAsLimited = true
	}
	for name, quotas := range s.declaredQuotas {
		status, exists := s.statusByLimit[name]
		if s.limitsWithStoredQuotas[name] && exists && status != statusUndeclared {
			continue
		}
		if err := s.limits.declareLimit(ctx, name, quotas, s.limitsWithStoredQuotas[name] && !exists); err == nil {
			s.limitsWithStoredQuotas[name] = true
			s.statusByLimit[name] = statusBusy // assume that the limit has holders, so that it gets a pass
		} else if !s.reportIfDamaged(err) {
			failures = cmp.Or(failures, err)
		}
	}
	return failures
}

func (s *Server) reportIfDamaged(err error) (isDamaged bool) {
	var damage *mongostore.DamagedError
	isDamaged = errors.As(err, &damage)
	if isDamaged {
		s.limits.cfg.OnDamaged(damage)
		s.limits.log.Error("flow: a limit is damaged, and admits nothing until it is repaired", "limit", damage.ExecutionID, "error", err)
	}
	return isDamaged
}
