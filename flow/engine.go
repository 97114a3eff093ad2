package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/storage/shardkey"
	"github.com/execstore/mongostore/outbox"
)

// Options configures an Engine. The zero value is valid.
type Options struct {
	// Queue names a separate set of collections, run IDs and workers. It has only ASCII letters and digits. The
	// default is the queue without a name.
	Queue string
	// Workers is the number of runs that this engine executes at once, up to 10,000. Suspended runs do not count.
	// The default is 64.
	Workers int
	// Step holds the defaults for the fields that a step's own options leave zero.
	Step StepOptions
	// Limits declares, by name, the limits that a Ticket may name, also in a process that only starts runs. A name is UTF-8
	// without NUL, of 1 to 256 bytes. Run and Drain store the quotas once, so those of the engine that started last apply.
	Limits map[string]Limit
	// Retention is how long a finished run and its checkpoints are kept, by Config.Clock. The default is 30 days.
	// A negative value keeps them forever. The shortest value among the running engines of a queue applies.
	Retention time.Duration
	// KeepPeriods is how many of the periods that ContinueAsNew ends each run keeps for DescribePeriod, from 0 to 100. With the default of 0,
	// their checkpoints are deleted. Set it in every engine that executes runs, because each ContinueAsNew applies its engine's value. A run
	// always keeps the periods that a rerun, redo or rewind ends, up to 100 periods in all. See docs/flow/lifecycle.md#periods.
	KeepPeriods int
	// LeaseFor, PollEvery and StopTimeout are as in mongostore.RelayConfig. After a crash, a run continues within
	// LeaseFor, by default 30 s.
	LeaseFor, PollEvery, StopTimeout time.Duration
	// LimitLeaseFor is the duration of the lease that an engine may hold while it assigns the slots of a limit. If that engine crashes, the
	// limit admits nothing for about this long, or for PollEvery. Set it above eight times the latency of a write, or the limit may admit
	// nothing at all. The default is 5 s, or LeaseFor if that is shorter. The valid range is 100 ms to one year.
	LimitLeaseFor time.Duration
	// StuckAfter is how long a run may execute without suspending before Store.Stuck, Store.Stats and the log report it
	// as long-running. Set it to at least a minute more than your longest step or Parallel. It is also how long a step may
	// keep failing before its run counts in Stats.Failing. The default is 5 minutes, and a negative value disables both reports.
	StuckAfter time.Duration
	// Interceptor, if not nil, wraps each attempt of a step, but never a replay. It is called concurrently, and
	// must call next once and wait for it. It may wrap the error of next, but cannot turn a failure into a success
	// or a success into a failure. If it returns without calling next, the attempt has failed. It also wraps
	// actions and their undos, and is called after Keep; see StepInfo.
	Interceptor func(ctx context.Context, step StepInfo, next func(context.Context) error) error
	// OnFinish, if not nil, is called after this engine has finished a run, also by Cancel or Terminate. It is meant for
	// metrics and traces: a crash or a lost reply can skip the call, and a run that is resumed finishes again. OnFinish is called
	// concurrently, and must return quickly. A panic is logged.
	OnFinish func(FinishedRun)
}

// Engine starts, executes and controls the runs of one queue. Any number of engines, in any number of processes,
// can share a queue. An Engine is safe for concurrent use.
type Engine struct {
	*queue
	opts               Options
	userStore          admin.FlowSupport // the store that was passed to New
	cfg                mongostore.Config
	log                *slog.Logger // Config.Logger, with repeated messages rate-limited
	relay              *mongostore.Relay
	transactions       *outbox.Store // used only to run transactions; it has no collections
	waiters            runWaiters
	sendTurns          sendTurns
	loadsByRunID       sync.Map // the reads of Ask that are in flight
	streams            *runlog.Streams
	histories          runlog.HistoryCache
	changePoll         changePoll
	activationsByRunID sync.Map // the activations in progress, by run ID
	otherQueues        sync.Map // the queues of parents and children in other engines, by name

	declaredQuotas   map[string]limits.Quotas // the quotas in Options.Limits, by the name of the limit
	limitServerReady chan struct{}            // closed once limitServer is set
	limitServer      *limits.Server

	mu                  sync.Mutex
	isRunningOrDraining bool // Run or Drain is in progress
	// These three cannot change while isRunningOrDraining, so activations read them without mu.
	workflowsByName map[string]workflowFunc
	actionsByName   map[string]*registeredAction
	schedules       []*schedule

	timeSlice            time.Duration
	dryRunTimeout        time.Duration
	maxWatchInterval     time.Duration
	pipelineDelay        time.Duration
	fallbackPollInterval time.Duration // how soon a waiter or an interruptible step notices a change whose notification is lost
	extraWriteTime       time.Duration // added to writeTimeoutWhenStopping in tests
	isSetUp              atomic.Bool
	hasDeferredIndexes   atomic.Bool // setUpOnce skipped the optional indexes; buildDeferredIndexes has yet to create them
	hasUntalliedRuns     atomic.Bool // a run has finished since the monitor's counts were last updated
	startedScheduleCount int         // the number of schedules that maintain has started
	nextHourlyWork       time.Time
	lastTallyAfterDrain  time.Time // when Drain last updated the monitor's counts, by the system's clock
	orphanScanner        runlog.OrphanScanner
	pendingCleanupAt     time.Time // when maintain asked for the hourly cleanup; zero once the cleanup has begun

	hasIndexWaitExpired bool // a Drain timed out waiting for an index build (maxIndexWaitAfterDrain), so later Drains do not wait
}

const (
	defaultHistoryCacheBytes = 64 << 20
	defaultWorkers           = 64
	defaultRetention         = 30 * 24 * time.Hour
)

var validQueueName = regexp.MustCompile(`^[A-Za-z0-9]*$`)

// New returns an Engine that keeps its runs in the database of store. The names of its collections start with Config.Prefix and "flow_", or
// "flow_<queue>_". New does no network I/O. Register the workflows and actions next, and then call Run. Closing the store also waits for
// the engine's commands. Config.RelayKinds does not apply to an engine.
//
// Inputs, results, signals, states and replies are encoded by Config.Codec, as JSON by default. See docs/values.md.
//
// Returns ErrInvalid if store is nil or belongs to an Engine, or if a field of opts is invalid.
func New(store *mongostore.Store, opts Options) (*Engine, error) {
	if store == nil {
		return nil, invalid("store", "must not be nil")
	}
	root := admin.FlowSupportOf(store)
	if origin, _ := root.Origin(); origin != nil {
		return nil, invalid("store", "must not be the result of Engine.Store")
	}
	if !validQueueName.MatchString(opts.Queue) {
		return nil, invalid("Options.Queue", "must have only ASCII letters and digits")
	}
	if opts.KeepPeriods < 0 || opts.KeepPeriods > maxKeptPeriods {
		return nil, invalid("Options.KeepPeriods", fmt.Sprintf("must be from 0 to %d, got %d", maxKeptPeriods, opts.KeepPeriods))
	}
	opts.Workers = cmp.Or(opts.Workers, defaultWorkers)
	opts.Retention = cmp.Or(opts.Retention, defaultRetention)
	q, err := openQueue(root, opts.Queue)
	if err != nil {
		return nil, err
	}
	e := &Engine{queue: q, opts: opts, userStore: root, cfg: root.Config(), log: texts.RateLimited(root.Config().Logger)}
	e.histories.MaxBytes = defaultHistoryCacheBytes
	e.pipelineDelay = defaultPipelineDelay
	e.timeSlice = defaultTimeSlice
	e.fallbackPollInterval = time.Second
	e.dryRunTimeout = time.Minute
	e.maxWatchInterval = maxSnapshotAge / 2
	e.orphanScanner = runlog.OrphanScanner{Cleaner: q.orphanCleaner, TrimsLogs: opts.Retention > 0}
	e.streams = &runlog.Streams{Store: q.checkpoints, Logger: e.log, Now: e.now, Retention: opts.Retention, MaxWritePause: opts.LeaseFor / 4}
	if root.HasCustomClock() {
		e.pipelineDelay = customClockPipelineDelay
		e.streams.WriteDelay = customClockPipelineDelay
	}
	e.transactions, err = outbox.New(q.checkpoints.Coll.Database().Client(), outbox.Config{Database: e.cfg.Database, Logger: e.cfg.Logger})
	if err != nil {
		return nil, err
	}
	// One handler call is a whole activation, so only its steps have timeouts.
	e.relay, err = q.runs.NewRelay(mongostore.Handlers{Outbox: e.handleEvent, Timer: e.handleTimer}, mongostore.RelayConfig{
		Workers: opts.Workers, Batch: opts.Workers, GiveUpAfter: -1, HandlerTimeout: -1,
		LeaseFor: opts.LeaseFor, PollEvery: opts.PollEvery, StopTimeout: opts.StopTimeout, StuckAfter: opts.StuckAfter,
	})
	bad, isInvalid := errors.AsType[*mongostore.ValidationError](err)
	if isInvalid {
		return nil, invalid("Options."+strings.TrimSuffix(strings.TrimPrefix(bad.Field, "RelayConfig."), " and Batch"), bad.Reason)
	}
	if err == nil {
		err = e.initLimits()
	}
	if err != nil {
		return nil, err
	}
	return e, nil
}

// Store returns the store that holds the runs of the engine's queue, for List, Stats and monitor.New. A run is an
// execution whose DefinitionID is its workflow. Its Purge also deletes the checkpoints of the runs. Do not commit
// to this store or run a relay on it.
func (e *Engine) Store() *mongostore.Store { return e.runs }

// Queue returns Options.Queue, which is empty for the default queue.
func (e *Engine) Queue() string { return e.name }

func (e *Engine) now() time.Time { return e.clock.Now().UTC() }

// Run executes runs until ctx is done, and then returns nil. It first calls Setup and starts the schedules. Once
// an hour it deletes the runs that are past Options.Retention. Server errors do not stop Run.
//
// Once ctx is done, each run stops before its next call, and another engine continues it. A running step gets
// Options.StopTimeout to finish; then its ctx is cancelled and Run waits for it. Its result is stored, and so is an error
// wrapped by mongostore.Permanent or mongostore.RetryAfter. Any other error may stem from the shutdown, and does not
// count as an attempt. Wait for Run to return before you close the store or exit.
//
// After the steps have returned, Run needs up to about 4 s for its last writes if the server is slow or unavailable. See
// docs/deploying.md#stopping.
//
// Returns ErrInvalid if Run or Drain is in progress, ctx has an open transaction, or Setup returns it.
func (e *Engine) Run(ctx context.Context) error {
	ctx, end, err := e.beginRunOrDrain(ctx)
	if err != nil {
		return err
	}
	defer end()
	if err := e.setUpOnce(ctx); errors.Is(err, mongostore.ErrInvalid) {
		return err
	}
	var background sync.WaitGroup
	defer background.Wait()
	maintenanceCtx, stop := context.WithCancel(ctx)
	defer stop()
	background.Go(func() { e.maintainUntilDone(maintenanceCtx) })
	background.Go(func() { e.startOverdueRunsUntilDone(maintenanceCtx) })
	background.Go(func() { e.serveLimitsUntilDone(maintenanceCtx) })
	background.Go(func() { e.updateMonitorDataUntilDone(maintenanceCtx) })
	return e.relay.Run(ctx)
}

// Drain is like Run, but returns once no run is due by Config.Clock and any hourly cleanup has ended. It is meant for tests and periodic
// jobs. It returns the number of times that it executed or woke a run.
//
// Once ctx is done, Drain stops as Run does, and so can outlast ctx's deadline by Options.StopTimeout plus about 4 s. If the process is
// killed at a fixed time, choose an earlier deadline. See docs/deploying.md#scaling-to-zero.
//
// Returns the errors of Run and of mongostore.Relay.Drain, and any error of the setup or the cleanup. Only ctx.Err() itself, unwrapped,
// means that ctx has ended with every lease released. If only the write of one run fails, Drain logs that, and the run is retried later.
func (e *Engine) Drain(ctx context.Context) (int, error) {
	ctx, end, err := e.beginRunOrDrain(ctx)
	if err != nil {
		return 0, err
	}
	defer end()
	if err := e.maintain(ctx); err != nil {
		return 0, err
	}
	defer e.updateMonitorDataAfterDrain(ctx)
	return e.drainDuringCleanup(ctx)
}

func (e *Engine) drainRuns(ctx context.Context) (int, error) {
	if isClosed(e.limitServerReady) {
		return e.limitServer.Drain(ctx, e.relay.Drain)
	}
	return e.relay.Drain(ctx)
}

// shutdownContextKey is the ctx key of a channel that is closed when a shutdown begins. An activation's ctx ends only StopTimeout later.
type shutdownContextKey struct{}

// beginRunOrDrain marks the engine as active until end is called, and returns the ctx for its relay.
func (e *Engine) beginRunOrDrain(ctx context.Context) (_ context.Context, end func(), err error) {
	if ctx, err = rejectOpenTransaction(ctx); err != nil {
		return nil, nil, err
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.isRunningOrDraining {
		return nil, nil, invalid("Engine", "is already running")
	}
	e.isRunningOrDraining = true
	e.markSchedulesActive()
	return context.WithValue(ctx, shutdownContextKey{}, ctx.Done()), func() {
		e.mu.Lock()
		defer e.mu.Unlock()
		e.isRunningOrDraining = false
	}, nil
}

func rejectOpenTransaction(ctx context.Context) (context.Context, error) {
	ctx, reason := mongox.RejectTransaction(ctx)
	if reason != "" {
		return nil, invalid("ctx", reason)
	}
	return ctx, nil
}

func (e *Engine) handleEvent(ctx context.Context, event mongostore.OutboxEntry) error {
	ctx = mongox.InLibrary(ctx)
	if string(event.Event) == notifyEvent {
		return e.notifyParent(ctx, event)
	}
	if f, ok := runformat.ParseFamilyEvent(event.Event); ok {
		return e.cancelChildren(ctx, childCancellation{Family: f}, parentEnded)
	}
	return e.activate(ctx, event)
}

// handleTimer wakes the run. It sets no new timer, because the relay could remove a new timer along with the delivered one. It commits even
// an unchanged run, so that the ack fails if r was a stale read. Otherwise the ack could remove a suspended run's only timer.
func (e *Engine) handleTimer(ctx context.Context, timer mongostore.Timer) error {
	return e.update(mongox.InLibrary(ctx), timer.ExecutionID, func(r *run, ch *mongostore.Changes) error {
		ch.Acks = []mongostore.Entry{timer}
		if r.isDelayed() && !timer.FireAt.Before(r.StartAt) {
			r.endDelay(ch, e.now())
		}
		r.wake(ch)
		return nil
	})
}

// Setup creates the collections and indexes of the engine's queue, as mongostore.Store.Setup does and with the same
// errors. Run and Drain call it, unless their database user lacks the privileges. Call it yourself from a deploy job in
// that case, or if you start runs in transactions before any engine has run. Call it again when Options.Limits gets its first limit.
// Run and Drain do not delay any run for the indexes that serve only List, Stats, the monitor and the search for children to cancel.
func (e *Engine) Setup(ctx context.Context) error {
	ctx, err := rejectOpenTransaction(ctx)
	if err != nil {
		return err
	}
	if err := e.setUpForExecution(ctx); err != nil {
		return err
	}
	if err := e.queries.CreateIndexes(ctx); err != nil {
		return err
	}
	e.isSetUp.Store(true)
	return nil
}

func (e *Engine) setUpForExecution(ctx context.Context) error {
	if err := e.runs.Setup(ctx); err != nil {
		return err
	}
	if err := e.setUpCheckpoints(ctx); err != nil {
		return admin.FlowSupportOf(e.runs).WrapSetupError(e.checkpoints.Coll, err)
	}
	return e.setUpLimits(ctx)
}

// setUpOnce does the work of Setup, unless that has already succeeded. If the database user lacks the privileges, it leaves the setup to a
// deploy job. If the queue has runs, it leaves the optional indexes to buildDeferredIndexes, so that the runs do not have to
// wait for an index build after an upgrade.
func (e *Engine) setUpOnce(ctx context.Context) error {
	if e.isSetUp.Load() {
		return nil
	}
	err := mongox.Retry(ctx, e.setUpForExecution)
	if err == nil && !e.queries.IsEmpty(mongox.MarkRetried(ctx)) { // if IsEmpty times out, the optional indexes are deferred too
		e.hasDeferredIndexes.Store(true)
	} else if err == nil {
		err = mongox.Retry(ctx, e.queries.CreateIndexes)
	}
	err = e.ignoreUnauthorized(err)
	if err == nil {
		e.isSetUp.Store(true)
	}
	return err
}

// buildDeferredIndexes creates the optional indexes. It only logs an error, because runs execute without them.
func (e *Engine) buildDeferredIndexes(ctx context.Context) {
	if !e.hasDeferredIndexes.Load() {
		return
	}
	err := e.ignoreUnauthorized(mongox.Retry(ctx, e.queries.CreateIndexes))
	e.hasDeferredIndexes.Store(err != nil)
	if err != nil && ctx.Err() == nil {
		e.log.Warn("flow: failed to build the indexes for listing runs; will retry", "queue", e.name, "error", err)
	}
}

func (e *Engine) ignoreUnauthorized(err error) error {
	if mongox.HasCode(err, mongox.CodeUnauthorized) {
		e.cfg.Logger.Debug("flow: this user may not create collections and indexes; call Engine.Setup as another user", "queue", e.name)
		return nil
	}
	return err
}

func (e *Engine) setUpCheckpoints(ctx context.Context) error {
	ctx, cancel := e.userStore.WithOpTimeout(ctx)
	defer cancel()
	coll := e.checkpoints.Coll
	if err := indexes.CreateCollection(ctx, coll.Collection); err != nil {
		return err
	}
	if routing, err := coll.Routing(ctx); err != nil || !routing.IsSharded() {
		return err
	}
	return shardkey.ByRun.Check(ctx, coll.Collection)
}

// Shard does what Setup does, and shards the runs and the checkpoints of the engine's queue by a hash of the run
// ID. Otherwise it works like mongostore.Store.Shard, and returns the same errors.
func (e *Engine) Shard(ctx context.Context) error {
	ctx, err := rejectOpenTransaction(ctx)
	if err != nil {
		return err
	}
	shardRuns := func(ctx context.Context) error {
		if err := e.runs.Shard(ctx, mongostore.ShardOptions{}); err != nil {
			return err
		}
		if err := e.setUpCheckpoints(ctx); err != nil {
			return err
		}
		if err := e.setUpLimits(ctx); err != nil {
			return err
		}
		return e.queries.CreateIndexes(ctx)
	}
	request := shardkey.Request{Collection: e.checkpoints.Coll.Collection, Key: shardkey.Hashed(shardkey.ByRun.Field)}
	return admin.FlowSupportOf(e.runs).WrapSetupError(e.checkpoints.Coll, shardkey.Shard(ctx, e.userStore.WithOpTimeout, shardRuns, request))
}

// queue is the storage of the runs of one queue.
type queue struct {
	name          string
	runs          *mongostore.Store
	leases        admin.RunLeases
	notifications admin.RunNotifications
	queries       *runquery.Queue
	checkpoints   *runlog.Store
	orphanCleaner *runlog.OrphanCleaner
	clock         mongostore.Clock
	parentWakes   parentWakes
	openLimits    func() (*limits.Set, error) // opens the queue's limits once; fails only if their collection names would be too long
}

func openQueue(root admin.FlowSupport, name string) (*queue, error) {
	runs, err := root.Queue(name)
	if err != nil {
		return nil, err
	}
	q := &queue{name: name, runs: runs, leases: admin.FlowSupportOf(runs), checkpoints: runlog.NewStore(runs, admin.FlowSupportOf(runs))}
	q.notifications = admin.FlowSupportOf(runs)
	q.clock = admin.FlowSupportOf(runs).Config().Clock
	q.queries = runquery.Open(runs)
	q.orphanCleaner = runlog.InstallOrphanCleaner(q.checkpoints, q.queries.ScheduleIDs)
	q.openLimits = sync.OnceValues(func() (*limits.Set, error) { return limits.Open(runs) })
	return q, nil
}

// queueNamed returns the same queue to all callers, even concurrent ones, because they must share its parentWakes.
func (e *Engine) queueNamed(name string) (*queue, error) {
	if name == e.name {
		return e.queue, nil
	}
	if q, ok := e.otherQueues.Load(name); ok {
		return q.(*queue), nil
	}
	q, err := openQueue(e.userStore, name)
	if err != nil {
		return nil, err
	}
	shared, _ := e.otherQueues.LoadOrStore(name, q)
	return shared.(*queue), nil
}

// update changes a run as mongostore.Store.Update does. If the run seems to be absent or to have ended, update confirms that.
func (q *queue) update(ctx context.Context, id string, change func(*run, *mongostore.Changes) error) error {
	return q.updateInto(ctx, id, new(run), mongostore.UpdateOptions{}, change)
}

// updateInto is like update, and leaves the stored run in r.
func (q *queue) updateInto(
	ctx context.Context, id string, r *run, opts mongostore.UpdateOptions, change func(*run, *mongostore.Changes) error,
) error {
	return q.confirmIfEnded(ctx, id, func() error {
		_, err := q.tryUpdateInto(ctx, id, r, opts, change)
		return err
	})
}

// tryUpdateInto is like updateInto, but leaves it to the caller to confirm an end.
func (q *queue) tryUpdateInto(
	ctx context.Context, id string, r *run, opts mongostore.UpdateOptions, change func(*run, *mongostore.Changes) error,
) (isDuplicate bool, _ error) {
	var before []ticket
	res, err := q.runs.Update(ctx, id, r, opts, func(ch *mongostore.Changes) error {
		before = r.Tickets
		return r.applyExternalChange(func() error { return change(r, ch) })
	})
	if !res.Deduplicated {
		q.nudgeLimitsIfChanged(&r.Header, before, r.Tickets, err)
	}
	return res.Deduplicated, err
}

// applyExternalChange calls fn, which changes r outside an activation, and prepares r for the commit. Such a change executes no step, so a
// clean run stays clean.
func (r *run) applyExternalChange(fn func() error) error {
	wasClean := r.isClean()
	err := fn()
	r.setCleanVersion(wasClean)
	r.packIfNearlyFull()
	return err
}

// errUnchanged ends an update without a commit.
var errUnchanged = errors.New("the run needs no change")

func ignoreErrUnchanged(err error) error {
	if errors.Is(err, errUnchanged) {
		return nil
	}
	return err
}

// errOtherState ends an update of a run that is not in the expected state, or is not the expected run.
var errOtherState = fmt.Errorf("%w: it is in another state", errUnchanged)

// confirmIfEnded calls act, which loads or updates the run with the given ID. If act returns ErrNotFound, ErrFinished or errOtherState,
// confirmIfEnded makes a current read, which brings the primary's commit point up to date, and calls act once more.
//
// Just after an election, Load can show a run as absent, finished or in an earlier generation, although the run is in progress. A caller
// that believed such a read would drop a signal or a child's result, or skip a cancellation.
func (q *queue) confirmIfEnded(ctx context.Context, id string, act func() error) error {
	err := act()
	seemsEnded := errors.Is(err, mongostore.ErrNotFound) || errors.Is(err, ErrFinished) || errors.Is(err, errOtherState)
	// A second call could repeat a commit whose outcome is unknown, and in a transaction it would read the same snapshot.
	if !seemsEnded || errors.Is(err, mongostore.ErrUnknownOutcome) || mongo.SessionFromContext(ctx) != nil {
		return err
	}
	if err := q.leases.LoadCurrent(ctx, id, new(run)); err != nil && !errors.Is(err, mongostore.ErrNotFound) {
		return err
	}
	return act()
}
