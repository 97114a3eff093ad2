package mongostore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/storage/scanbound"
)

// Handlers are the functions that a [Relay] calls to deliver entries. The result of a call decides what happens next:
//   - nil acknowledges the entry, which removes it.
//   - An error wrapped with [Permanent] makes the entry a [DeadLetter], which is not retried.
//   - Any other error, or a panic, retries the entry with backoff (see [RetryAfter]), by default for 7 days. The
//     execution's later entries wait meanwhile, unless RelayConfig.TimersPassBackoff exempts timers.
//
// Delivery is at least once, so deduplicate by EntryID: pass it to [Store.Update] as UpdateOptions.EventID, or to
// another service as an idempotency key. A handler that commits to the entry's own execution can instead list the entry
// in Changes.Acks, which applies the change and removes the entry atomically.
//
// Handlers are called concurrently, though never for two entries of the same execution. Two calls may still write to
// the same target execution, so each call must load its own value.
//
// When ctx ends, return its error promptly; the entry is delivered again. The attempt counts as failed after
// RelayConfig.HandlerTimeout, but not if the relay is stopping or may have lost its lease. For a lost lease,
// context.Cause is [ErrLeaseLost].
//
// See docs/store/relay.md#handlers.
type Handlers struct {
	// Outbox delivers an event. The relay does not route events: the handler decodes the event with e.Decode, and updates
	// the execution e.TargetID or calls another service.
	Outbox func(ctx context.Context, e OutboxEntry) error
	// Spawn creates a child execution, using Store.CreateChild, which is idempotent. Its ErrExists counts as Permanent.
	Spawn func(ctx context.Context, e SpawnEntry) error
	// Timer handles a timer that has fired. The execution may cancel or re-arm the timer while it is being
	// delivered, so check that the execution is still waiting for it.
	Timer func(ctx context.Context, t Timer) error
}

// RelayConfig configures a [Relay]. The zero value of a field selects its default. Negative values are invalid unless
// the field says otherwise.
//
// Most programs set only Workers and StopTimeout. See docs/workers.md.
type RelayConfig struct {
	// Workers is the number of executions served concurrently. The default is 4, the maximum 10,000.
	Workers int
	// Batch is the maximum number of executions that the relay claims at once, up to 10,000. By default it adapts to the
	// load, up to 200.
	Batch int
	// Definitions, if not empty, limits the relay to executions with one of these DefinitionIDs. For an event, the
	// sender's ID decides, not the target's. The list may have at most 100 IDs, and requires Config.ClaimByDefinition. See
	// docs/store/relay.md#relays-per-definition.
	Definitions []string
	// IDRange limits the relay to the executions in a range of IDs. The default is all. If Store.Shard has put the
	// range on one shard, the relay polls only that shard. The ranges of all relays must cover every ID: nothing
	// delivers the entries of other executions. Ranges may overlap.
	IDRange IDRange
	// MaxAttempts is the number of failed attempts after which an entry is dead-lettered, once GiveUpAfter has passed too.
	// By default, that takes both 10 attempts and 7 days. Setting MaxAttempts turns off the default of GiveUpAfter. If
	// MaxAttempts is negative, only Permanent errors and malformed entries cause dead letters, and other failing entries
	// are retried forever.
	//
	// An attempt counts if the process crashed during it, but not if it had not started or a graceful stop interrupted it.
	// A positive value counts crashes exactly, which costs one write per attempt. See docs/workers.md#crashes.
	MaxAttempts int
	// GiveUpAfter is how long a failing entry is retried, counted from its handler's first error. It lets
	// entries survive a long outage of their receiver. An entry is dead-lettered once this time has passed
	// and MaxAttempts attempts have failed, or earlier after MaxAttempts consecutive crashes.
	//
	// The default is 7 days, unless MaxAttempts is set, in which case MaxAttempts alone decides. A negative value
	// retries handler errors forever.
	GiveUpAfter time.Duration
	// LeaseFor is how long a lease lasts, and thus about how long the work of a crashed process waits. Handlers may run
	// longer, because the relay renews its leases. The clocks of two processes may differ by up to LeaseFor/4. The default
	// is 30 s; the valid range is 100 ms to one year. See docs/workers.md#leases.
	LeaseFor time.Duration
	// PollEvery is the maximum interval between queries for due work. The default is 5 s while the relay can receive
	// notifications of new work from other processes, and 1 s otherwise. See docs/workers.md#notifications.
	PollEvery time.Duration
	// StopTimeout is how long handlers may keep running after Run's ctx is done. The default is 10 s.
	StopTimeout time.Duration
	// HandlerTimeout ends the ctx of a handler call, in real time. An error returned after that is a failed attempt, and a late
	// success still counts. A handler that ignores its ctx keeps its worker and its lease. A positive value is the ctx's deadline.
	// The default cancels the ctx after an hour, and sets no deadline. A negative value means no timeout.
	HandlerTimeout time.Duration
	// StuckAfter is how long a handler may run, by Config.Clock, before Store.Stuck, Store.Stats and the log report it.
	// The handler is not interrupted. The default is 5 minutes. A negative value disables the reports.
	StuckAfter time.Duration
	// Backoff returns the delay before the next attempt, given the number of the failed attempt, starting at 1. The
	// default is a random delay (full jitter) whose limit starts at 200 ms and doubles up to 5 minutes, or up to 1 minute
	// if MaxAttempts is set and GiveUpAfter is zero.
	Backoff func(attempt int) time.Duration
	// TimersPassBackoff lets due timers pass (overtake) an event or spawn that is waiting for a retry, so that timeouts
	// fire while a receiver is down. By default, timers wait until that entry is delivered or dead-lettered. Set this
	// field on every relay that serves the execution. See PassedEntries and docs/store/relay.md#letting-timers-pass-a-backoff.
	TimersPassBackoff bool
	// Observe, if not nil, is called for each RelayEvent. It is called concurrently and must not block.
	Observe func(RelayEvent)
}

// IDRange is the range of execution IDs from From up to, but excluding, To. IDs are compared bytewise. An empty
// From or To leaves that end open. If both are set, From must be less than To.
type IDRange struct{ From, To string }

func (r IDRange) validate(field string) error {
	if err := cmp.Or(validateOptionalText(field+".From", r.From), validateOptionalText(field+".To", r.To)); err != nil {
		return err
	}
	if r.To != "" && r.From >= r.To {
		return invalidFieldError(field+".To", "must be greater than From")
	}
	return nil
}

// RelayEvent reports a change in the state of an entry or a lease to RelayConfig.Observe.
type RelayEvent struct {
	// What is "claimed", "delivered", "retried", "buried" (dead-lettered) or "lease_lost". An entry can be "claimed" twice
	// in a row, if the relay released it before calling its handler.
	What string
	// ID is the EntryID, empty for "lease_lost". Handler is "outbox", "spawn" or "timer". Key is the
	// execution ID.
	ID, Handler, Key string
	// Attempt is the number of the delivery attempt, starting at 1.
	Attempt int
	// Duration is how long the handler ran. It is zero for "claimed" and "lease_lost".
	Duration time.Duration
	// Err is the cause of a "retried", "buried" or "lease_lost" event.
	Err error
}

// Relay delivers the pending entries of a store's executions to its [Handlers], at least once. Create one with
// [Store.NewRelay].
//
// Any number of relays in any number of processes can share the work. A relay takes a lease on an execution, and
// delivers its spawns, then its events, then its due timers, one at a time. Spawns and events each arrive in commit
// order, although a duplicate can arrive later. If the process dies, the lease expires and another relay takes over.
//
// Across executions, the order is only approximate.
type Relay struct {
	store                      *Store
	handlers                   Handlers
	cfg                        RelayConfig
	retryPolicy                runner.RetryPolicy
	rateLimitedLog             *slog.Logger // for messages that can occur on every delivery attempt
	runner                     *runner.Runner[*Lease]
	leaseFinisher              leaseFinisher
	queuePositions             struct{ all, firstAttempts claimQueuePosition }
	bound                      scanbound.Bound
	earlyClaims                earlyClaims
	deliveredCount             atomic.Int64
	pollIntervalWhileListening time.Duration // poll interval while the relay is listening for notifications from other processes
}

// NewRelay creates a [Relay], which does nothing until you call [Relay.Run] or [Relay.Drain]. Call [Store.Setup] first,
// to create the indexes.
//
// By default, h needs all three handlers. A program that uses only some kinds of entries can name those kinds in
// Config.RelayKinds, and leave the other handlers nil.
//
// Returns ErrInvalid if a kind in Config.RelayKinds has no handler, or if a field of cfg is invalid.
func (s *Store) NewRelay(h Handlers, cfg RelayConfig) (*Relay, error) {
	for _, k := range []struct {
		kind Kind
		name string
		set  bool
	}{{KindOutbox, "Outbox", h.Outbox != nil}, {KindSpawn, "Spawn", h.Spawn != nil}, {KindTimer, "Timer", h.Timer != nil}} {
		if s.cfg.RelayKinds&k.kind != 0 && !k.set {
			return nil, invalidFieldError("Handlers."+k.name, "must not be nil: set it, or set Config.RelayKinds (default: all kinds) without Kind"+k.name)
		}
	}
	listeningPollInterval := cmp.Or(cfg.PollEvery, defaultPollIntervalWhileListening)
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	if cfg.Definitions, err = s.validateDefinitionIDListFilter("RelayConfig.Definitions", cfg.Definitions); err != nil {
		return nil, err
	}
	r := &Relay{
		store: s, handlers: h, cfg: cfg, pollIntervalWhileListening: listeningPollInterval,
		retryPolicy: runner.NewRetryPolicy(cfg.MaxAttempts, cfg.GiveUpAfter, cfg.Backoff), rateLimitedLog: texts.RateLimited(s.cfg.Logger),
	}
	scheduling := runner.Config{
		Workers: cfg.Workers, Batch: cfg.Batch, PollEvery: cfg.PollEvery, LeaseFor: cfg.LeaseFor, StopTimeout: cfg.StopTimeout,
		StuckAfter: cfg.StuckAfter, Now: s.cfg.Clock.Now, Suspects: &s.crashSuspects, ErrLost: ErrLeaseLost, Logger: s.cfg.Logger, IdleDelay: r.idleSleepDuration,
		MinClaimInterval: s.flow.minClaimInterval,
	}
	r.runner = runner.New[*Lease](relayLeaseSource{r}, scheduling)
	r.leaseFinisher.init(s, r.runner.RetryPeriod)
	return r, nil
}

func (c RelayConfig) withDefaults() (RelayConfig, error) {
	for _, f := range []struct {
		name     string
		negative bool
	}{
		{"Workers", c.Workers < 0}, {"Batch", c.Batch < 0}, {"LeaseFor", c.LeaseFor < 0},
		{"PollEvery", c.PollEvery < 0}, {"StopTimeout", c.StopTimeout < 0},
	} {
		if f.negative {
			return c, invalidFieldError("RelayConfig."+f.name, "must not be negative")
		}
	}
	c.Workers = cmp.Or(c.Workers, 4)
	c.StuckAfter = cmp.Or(c.StuckAfter, runner.DefaultStuckAfter)
	c.LeaseFor = cmp.Or(c.LeaseFor, defaultLeaseDuration)
	c.PollEvery = cmp.Or(c.PollEvery, time.Second)
	c.StopTimeout = cmp.Or(c.StopTimeout, 10*time.Second)
	switch {
	case c.LeaseFor > maxLeaseDuration:
		return c, invalidFieldError("RelayConfig.LeaseFor", "must be at most one year")
	case c.LeaseFor < minLeaseDuration:
		return c, invalidFieldError("RelayConfig.LeaseFor", "must be at least 100 ms, to leave time for renewal")
	case c.Workers > maxWorkersOrBatchSize || c.Batch > maxWorkersOrBatchSize:
		return c, invalidFieldError("RelayConfig.Workers and Batch", fmt.Sprintf("must be at most %d", maxWorkersOrBatchSize))
	}
	return c, c.IDRange.validate("RelayConfig.IDRange")
}

const (
	minLeaseDuration      = 100 * time.Millisecond
	maxLeaseDuration      = 365 * 24 * time.Hour
	maxWorkersOrBatchSize = 10_000
)

// Run delivers entries until ctx is done, and then returns nil. Neither handler errors nor server errors stop it. While
// a shard is unavailable, it delivers the entries on the others. Only one Run or Drain of a Relay may be active at a
// time.
//
// To stop, cancel ctx and wait for Run to return before you close the Store. No more handlers start, and entries that
// have not started are released to other relays. Running handlers get RelayConfig.StopTimeout to finish; then their ctx
// is cancelled and Run waits for them. Unless a handler ignores its ctx, Run returns within StopTimeout plus 2 s, even
// if the server is unavailable.
//
// Run logs a warning if Setup was never called, or was called with a Config that differs in a setting that all
// processes must share.
//
// Returns ErrInvalid if the relay is already running, ctx has an open transaction, or Config.Clock is outside the years
// 1 to 9999.
func (r *Relay) Run(ctx context.Context) error {
	ctx, err := rejectTransaction(ctx)
	if err != nil {
		return err
	}
	if _, err := r.store.validatedNowSeconds(); err != nil { // an out-of-range clock would fail every claim
		return err
	}
	defer r.startSetupChecks(ctx)()
	unregister := r.store.relays.add(r)
	defer unregister()
	defer context.AfterFunc(ctx, unregister)() // commits must not wake a relay that is stopping
	defer r.store.notifier.Listen(ctx, runner.StopLimit(r.cfg.StopTimeout), r.onNotification)()
	defer r.releaseStrayLeasesAfter(ctx)()
	return translateAlreadyRunningError(r.runner.Run(mongox.MarkRetried(ctx)))
}

// releaseStrayLeasesAfter returns a function for the end of Run, which releases stray leases (see timedOutClaims).
// Normally the next claim releases them, but a stopped relay makes no next claim, so their executions would wait until
// the leases expire. Once ctx has ended, the returned function does not run past the deadline of the relay's shutdown.
func (r *Relay) releaseStrayLeasesAfter(ctx context.Context) (release func()) {
	limit, end := context.WithCancel(context.WithoutCancel(ctx))
	unwatch := context.AfterFunc(ctx, func() { time.AfterFunc(runner.StopLimit(r.cfg.StopTimeout), end) })
	return func() {
		defer end()
		defer unwatch()
		limit, cancel := context.WithTimeout(limit, r.store.claims.timeoutForLockWaitAndWrite())
		defer cancel()
		r.store.claims.timedOutClaims.endPostponements()
		if found, _ := r.store.releaseStrayLeases(limit, true); found { // after an error, the leases expire
			r.store.notifier.Notify(r.store.now())
		}
	}
}

// Drain delivers entries until none is due by Config.Clock, and returns the number delivered. It is meant for tests and
// periodic jobs; a service calls [Relay.Run]. Only one Run or Drain of a Relay may be active at a time.
//
// Drain does not return handler errors, and does not wait for retries or future timers. Executions that are backing off
// or leased by others are not due, so entries can remain after a nil error.
//
// Returns ErrInvalid if the relay is already running or ctx has an open transaction. Returns ctx.Err() itself, unwrapped,
// if ctx ends and every outcome has been stored. Any other error is that of a claim, or of a write that stores an outcome. A
// claim's error is a timeout if due executions could not be claimed for Config.OpTimeout, for example because open
// transactions have locked them.
func (r *Relay) Drain(ctx context.Context) (int, error) {
	ctx, err := rejectTransaction(ctx)
	if err != nil {
		return 0, err
	}
	before := r.deliveredCount.Load()
	classify := r.leaseFinisher.abandoned.Watch(ctx, func(err error) error { return wrapDriverError("drain", "", err) })
	err = translateAlreadyRunningError(r.drainWithRetryOnLockTimeout(ctx))
	return int(r.deliveredCount.Load() - before), classify(err)
}

// drainWithRetryOnLockTimeout delivers all due entries. A user's transaction can lock an execution and make a
// claim time out. Such claims are retried until nothing has been delivered for Config.OpTimeout.
func (r *Relay) drainWithRetryOnLockTimeout(ctx context.Context) error {
	progressed := time.Now()
	for {
		before := r.deliveredCount.Load()
		err := r.runner.Drain(ctx)
		if r.deliveredCount.Load() > before {
			progressed = time.Now()
		}
		if !isClaimInterrupted(err) || !mongo.IsTimeout(err) || time.Since(progressed) >= r.store.cfg.OpTimeout {
			return err
		}
	}
}

func translateAlreadyRunningError(err error) error {
	if errors.Is(err, runner.ErrRunning) {
		return invalidFieldError("Relay", "is already running")
	}
	return err
}

// maxWaitForSetupChecks limits how long Run delays its first claim for the checks of startSetupChecks. The checks hang
// while the database's primary shard is unavailable, but claims can still proceed.
const maxWaitForSetupChecks = time.Second

// startSetupChecks logs a warning if Setup is missing or used other settings. Slow checks continue in the
// background until stop is called.
func (r *Relay) startSetupChecks(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(withoutSession(ctx))
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer cancel()
		r.warnMissingIndexes(ctx)
		r.store.warnIfSettingsDiffer(ctx)
	}()
	wait.For(ctx, maxWaitForSetupChecks)
	return func() { cancel(); <-done }
}

func (r *Relay) warnMissingIndexes(ctx context.Context) {
	opCtx, cancel := r.store.withOpTimeout(ctx)
	defer cancel()
	if missing := indexes.MissingNames(opCtx, r.store.executions.Collection, r.store.requiredIndexes()); len(missing) > 0 {
		r.store.cfg.Logger.Warn("mongostore: indexes are missing, so queries scan the collection: call Store.Setup",
			"collection", r.store.executions.Name(), "missing", missing)
	}
}

// relaySet is the set of relays running on one Store. It is copied on write, so reads take no lock.
type relaySet struct {
	mu     sync.Mutex
	relays atomic.Pointer[[]*Relay]
}

func (rs *relaySet) all() []*Relay {
	if p := rs.relays.Load(); p != nil {
		return *p
	}
	return nil
}

// add registers r for wakeups until the returned function is called.
func (rs *relaySet) add(r *Relay) (unregister func()) {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	all := append(slices.Clone(rs.all()), r)
	rs.relays.Store(&all)
	return sync.OnceFunc(func() { rs.remove(r) })
}

func (rs *relaySet) remove(r *Relay) {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	rest := slices.Clone(rs.all())
	if i := slices.Index(rest, r); i >= 0 { // only one copy: a rejected second Run has added r too, and must not unregister the first
		rest = slices.Delete(rest, i, i+1)
	}
	rs.relays.Store(&rest)
}

// A relay queries for work when a commit in its own process makes an entry due, when another process notifies
// it, and when the next known entry becomes due. It also polls, and correctness depends only on the polling.
// Only a poll finds work that a manual edit has made due, or whose notification was lost.

const (
	defaultPollIntervalWhileListening = 5 * time.Second // default poll interval while a relay is listening for notifications
	minRelayIdleSleep                 = time.Millisecond
	maxSecondsAheadToNotify           = 60.0 // other processes are not notified of timers due later than this; polling finds those timers
)

// notifyDuringCommit notifies other processes before the commit has returned, so that their relays can claim it by name
// while it waits for a majority. Call stop when the commit has returned.
func (s *Store) notifyDuringCommit(a *commitAttempt) (stop func()) {
	due, _ := s.documentRules.DueAt(&a.Commit)
	name := s.nameOf(a)
	if name.ExecutionID == "" || due > a.Now || len(s.relays.all()) > 0 {
		return func() {}
	}
	return s.notifier.NotifyDuringWrite(due, name)
}

// wakeRelaysAfterCommit arranges for a relay to wake when the commit's entries are due, and reports whether a relay in this
// process was woken immediately. Relays cannot see the entries of a transaction until it commits.
func (s *Store) wakeRelaysAfterCommit(ctx context.Context, a *commitAttempt, inTransaction bool) (immediate bool) {
	due, hasEntries := s.documentRules.DueAt(&a.Commit)
	if !hasEntries {
		return false
	}
	id := a.ID
	definition := a.Promoted.DefinitionID
	name := s.nameOf(a)
	if !inTransaction {
		return s.wakeRelaysFor(name, id, &definition, due)
	}
	s.transactions.AfterCommit(ctx, id, a.OldVersion+1, func() { s.wakeRelaysFor(name, id, &definition, due) })
	return false
}

// wakeRelays arranges for a relay to claim execution id at the time due, given in Unix seconds. It prefers a relay in
// this process. If no local relay can take the work, it notifies other processes. The parameter definition is the
// execution's definition ID, or nil if unknown.
func (s *Store) wakeRelays(id string, definition *string, due float64) {
	s.wakeRelaysFor(notify.Commit{}, id, definition, due)
}

// wakeRelaysFor is like wakeRelays, and names the commit to other processes. It reports whether a relay in this process was
// woken immediately.
func (s *Store) wakeRelaysFor(commit notify.Commit, id string, definition *string, due float64) (immediate bool) {
	var eligible []*Relay
	for _, r := range s.relays.all() {
		switch {
		case !r.idRange().Contains(id):
		case len(r.cfg.Definitions) == 0, definition != nil && r.servesDefinition(*definition):
			eligible = append(eligible, r)
		case definition == nil:
			// The execution's definition is unknown, so this relay may be the one that serves it.
			r.wakeAt(id, due)
		}
	}
	soon := due < s.now()+maxSecondsAheadToNotify
	if len(eligible) > 0 {
		r := pickLeaseHolderOrRandomRelay(id, eligible)
		held := r.runner.Holds(id)
		free := !r.runner.Busy()
		// The relay may be busy when the work becomes due, so ask it to notify other processes if that
		// happens. This request is not needed in three cases:
		//   - The work is due in over a minute. Polling finds it.
		//   - The relay is busy and does not hold the lease. Other processes are notified below.
		//   - The relay holds the lease and the work is due now. It delivers the work or hands it off.
		if ahead := max(due-s.now(), 0); soon && (held && ahead > 0 || !held && free) {
			r.runner.NotifyIfDelayed(time.Now().Add(secondsToDurationRoundedUp(ahead)))
		}
		immediate = r.wakeAt(id, due)
		if held || free {
			return immediate
		}
	}
	if soon {
		s.notifier.NotifyOfCommit(due, commit)
	}
	return immediate
}

// pickLeaseHolderOrRandomRelay returns the relay that holds the lease of execution id, or else a random relay.
func pickLeaseHolderOrRandomRelay(id string, relays []*Relay) *Relay {
	if i := slices.IndexFunc(relays, func(r *Relay) bool { return r.runner.Holds(id) }); i >= 0 {
		return relays[i]
	}
	return relays[rand.IntN(len(relays))]
}

// wakeAt wakes the relay at the given Unix time, and reports whether that time has already come. id is the
// execution that has work, or "" if unknown.
func (r *Relay) wakeAt(id string, due float64) (immediate bool) {
	if ahead := due - r.store.now(); ahead > 0 {
		r.runner.WakeAt(time.Now().Add(secondsToDurationRoundedUp(ahead)))
		return false
	}
	r.bound.Include(document.Time(due))
	r.runner.Wake(id)
	return true
}

// onNotification wakes the relay when work announced by another process is due. The special value 0 means
// that notifications have started or stopped working. The relay then wakes to adjust how often it polls.
func (r *Relay) onNotification(due float64, commit notify.Commit) {
	switch {
	case due == 0:
		r.runner.WakeAt(time.Now())
	case commit.ExecutionID != "" && due <= r.store.now():
		r.onNamedCommit(due, commit)
	default:
		r.wakeAt("", due)
	}
}

// idleSleepDuration returns how long an idle relay sleeps: until the next execution is due, but at most the
// poll interval. The interval is longer while the relay receives notifications of new work.
func (r *Relay) idleSleepDuration(ctx context.Context, interval time.Duration) time.Duration {
	if r.store.executions.KnownRouting().IsDegraded() { // each further query would wait for the unavailable shard
		return interval
	}
	now := r.store.now()
	from, _ := r.bound.Current()
	first, err := r.nextDueAt(ctx, document.Seconds(from))
	// An overdue execution may be leased by a crashed process. Lease expiry sends no notification, so keep the short
	// interval while any execution is overdue. The query above omits executions that were due before r.bound (see package
	// scanbound), but scheduleClaimBelowBound has already scheduled a poll for those.
	if err == nil && first > now && r.store.notifier.IsListening() {
		interval = r.pollIntervalWhileListening
	}
	if err == nil && first <= now {
		first, err = r.nextDueAt(ctx, now)
	}
	if err != nil {
		return interval
	}
	return min(interval, max(secondsToDurationRoundedUp(first-now), minRelayIdleSleep))
}

// nextDueAt returns when work for this relay next becomes due after the given Unix time, or +Inf if never.
func (r *Relay) nextDueAt(ctx context.Context, after float64) (float64, error) {
	docs, _, err := r.store.pollExecutionDocs(ctx, document.NextDueQuery(after, r.cfg.Definitions, r.idRange()))
	if err != nil || len(docs) == 0 {
		return math.Inf(1), err
	}
	due, _ := docs[0].Lookup("due_at").AsFloat64OK()
	return due, nil
}

// secondsToDurationRoundedUp converts seconds to a Duration, rounded up to a millisecond and capped at one year.
func secondsToDurationRoundedUp(seconds float64) time.Duration {
	const year = 365 * 24 * 60 * 60
	return time.Duration(math.Ceil(min(seconds, year)*1000)) * time.Millisecond
}
