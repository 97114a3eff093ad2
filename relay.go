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

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/runner"
	"github.com/execstore/mongostore/internal/texts"
)

// Handlers deliver what executions owe. A handler that returns nil has delivered; an
// error by Permanent buries the entry; one by RetryAfter, and any other, keeps back the
// entry and all that its execution owes after it (but see RelayConfig.TimersPassBackoff).
// Handlers are called concurrently: never
// two at a time for the execution that owes the entry, but several may write to one
// target, so a handler shares no value with others. An entry is delivered at least once:
// deduplicate by EntryID, or consume it with Changes.Acks in the commit that handles it.
// ctx ends, with ErrLeaseLost as its cause, when the lease cannot be trusted any more,
// and with another cause when the relay stops; then the attempt does not count.
type Handlers struct {
	// Outbox delivers an event.
	Outbox func(ctx context.Context, e OutboxEntry) error
	// Spawn creates a child, by CreateChild.
	Spawn func(ctx context.Context, e SpawnEntry) error
	// Timer tells that a timer has fired. The execution may cancel it, or arm it anew, while
	// it is on its way here: look whether the execution still waits for it.
	Timer func(ctx context.Context, t Timer) error
}

// RelayConfig says how a Relay works; zero is the default of each field, and negative
// is refused unless a field says otherwise.
type RelayConfig struct {
	// Workers is how many executions are delivered at a time. 0 is 4, most 10,000.
	Workers int
	// Batch is the most executions that are claimed at a time. The relay claims only what its
	// workers will start within about 200 ms, at the rate it measures, and at most twice Batch
	// wait for a worker. 0 adapts, up to 200; most 10,000.
	Batch int
	// Definitions limits the relay to executions with one of these DefinitionIDs, at most 100.
	// Empty is all. It needs Config.ClaimByDefinition.
	Definitions []string
	// MaxAttempts is after how many failed deliveries an entry is buried. One that a
	// process died of counts; one that had not started, or that an orderly stop cut off, does
	// not. An entry that was prefetched or stands behind others may kill its process two times
	// more. 0 is 10; negative buries only what is Permanent or cannot be read, so that the order
	// is strict.
	MaxAttempts int
	// GiveUpAfter is how long an entry is kept whose handler returns errors, counted from the
	// first of them: a receiver may be away for long. MaxAttempts then counts the processes
	// that died of the entry, one after the other, and is how often it is tried at least.
	// 0 is 7 days, or, if MaxAttempts or Backoff is set, leaves it to MaxAttempts alone;
	// negative is for ever.
	GiveUpAfter time.Duration
	// LeaseFor is how long a lease lasts that is not renewed, and it is renewed four
	// times in that. A quarter of it is the allowed difference between the clocks of two
	// processes. 0 is 30 s; less than 100 ms and more than a year are refused.
	LeaseFor time.Duration
	// PollEvery is the longest pause between two looks at what is due. 0 is 5 s while other
	// processes can wake the relay by the collection bell, and 1 s else.
	PollEvery time.Duration
	// StopTimeout is how long handlers may go on after Run's ctx has ended. 0 is 10 s.
	StopTimeout time.Duration
	// HandlerTimeout is when a handler's ctx ends, counted from the call. An error that the
	// handler then returns is a failed attempt. A handler that ignores its ctx keeps its worker
	// and its lease. 0 is never.
	HandlerTimeout time.Duration
	// StuckAfter is how long a handler may run, by Config.Clock, before Stuck, Stats and the log
	// report it, at most a quarter of LeaseFor later. The handler is not interrupted. 0 is
	// 5 minutes; negative is never.
	StuckAfter time.Duration
	// Backoff is how long a failed entry is kept back after attempt number 1, 2, ... Nil
	// is a random time up to 200 ms, doubling up to 5 minutes (full jitter), or to 1 minute
	// if MaxAttempts alone decides.
	Backoff func(attempt int) time.Duration
	// TimersPassBackoff lets due timers pass an event or spawn that is backing off, so that
	// timeouts fire while a receiver is down. Events and spawns keep their order, and an execution
	// still runs one handler at a time: a timer waits for a running attempt, which HandlerTimeout
	// can bound. The timer's handler can withdraw what it has passed; see PassedEntries. Set it on
	// every relay that serves the execution: one without it may retry the event early and hold
	// the timer back. False makes timers wait until the event is delivered or buried.
	TimersPassBackoff bool
	// Observe is told what happens, concurrently, and must not block. Nil: nobody.
	Observe func(RelayEvent)
}

// RelayEvent is something that happened to an entry, or to a lease.
type RelayEvent struct {
	// What is claimed, delivered, retried, buried or lease_lost. An entry that is released
	// before it starts is claimed again.
	What string
	// ID is the EntryID; for lease_lost empty. Handler is outbox, spawn or timer. Key is
	// the execution.
	ID, Handler, Key string
	// Attempt counts, 1 the first.
	Attempt int
	// Duration is that of the handler; for claimed and lease_lost zero.
	Duration time.Duration
	// Err is why, for retried, buried and lease_lost.
	Err error
}

// Relay delivers what the executions of a store owe: any number of relays in any
// number of processes share the work, in order per execution. Make it by NewRelay.
type Relay struct {
	store    *Store
	handlers Handlers
	cfg      RelayConfig
	patience runner.Patience
	log      *slog.Logger // of what may happen at each attempt
	runner   *runner.Runner[*Lease]
	finisher finisher
	places   struct{ all, firstAttempts queuePlace }
	counted  atomic.Int64  // delivered entries
	longest  time.Duration // between two looks where the bell can be heard
}

// NewRelay makes a Relay; Run or Drain starts it.
// Returns ErrInvalid if there is no handler for a kind in Config.RelayKinds, or a field
// of cfg makes no sense.
func (s *Store) NewRelay(h Handlers, cfg RelayConfig) (*Relay, error) {
	for _, k := range []struct {
		kind Kind
		name string
		is   bool
	}{{KindOutbox, "Outbox", h.Outbox != nil}, {KindSpawn, "Spawn", h.Spawn != nil}, {KindTimer, "Timer", h.Timer != nil}} {
		if s.cfg.RelayKinds&k.kind != 0 && !k.is {
			return nil, invalid("Handlers."+k.name, "is nil, and Config.RelayKinds makes executions due for it: leave its kind out there, or handle it")
		}
	}
	longest := cmp.Or(cfg.PollEvery, restFor)
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	if cfg.Definitions, err = s.validDefinitions("RelayConfig.Definitions", cfg.Definitions); err != nil {
		return nil, err
	}
	r := &Relay{
		store: s, handlers: h, cfg: cfg, longest: longest,
		patience: runner.NewPatience(cfg.MaxAttempts, cfg.GiveUpAfter, cfg.Backoff), log: texts.Seldom(s.cfg.Logger),
	}
	r.finisher.init(s)
	r.runner = runner.New[*Lease](relaySource{r}, runner.Config{
		Workers: cfg.Workers, Batch: cfg.Batch, PollEvery: cfg.PollEvery, LeaseFor: cfg.LeaseFor, StopTimeout: cfg.StopTimeout,
		StuckAfter: cfg.StuckAfter, Now: s.cfg.Clock.Now, Suspects: &s.suspects, Lost: ErrLeaseLost, Logger: s.cfg.Logger, Rest: r.rest,
	})
	return r, nil
}

func (c RelayConfig) withDefaults() (RelayConfig, error) {
	for _, f := range []struct {
		name     string
		negative bool
	}{
		{"Workers", c.Workers < 0}, {"Batch", c.Batch < 0}, {"LeaseFor", c.LeaseFor < 0},
		{"PollEvery", c.PollEvery < 0}, {"StopTimeout", c.StopTimeout < 0}, {"HandlerTimeout", c.HandlerTimeout < 0},
	} {
		if f.negative {
			return c, invalid("RelayConfig."+f.name, "is negative")
		}
	}
	c.Workers, c.StuckAfter = cmp.Or(c.Workers, 4), cmp.Or(c.StuckAfter, runner.DefaultStuckAfter)
	c.LeaseFor, c.PollEvery = cmp.Or(c.LeaseFor, defaultLeaseFor), cmp.Or(c.PollEvery, time.Second)
	c.StopTimeout = cmp.Or(c.StopTimeout, 10*time.Second)
	switch {
	case c.LeaseFor > maxLeaseFor:
		return c, invalid("RelayConfig.LeaseFor", "is above a year")
	case c.LeaseFor < minLeaseFor:
		return c, invalid("RelayConfig.LeaseFor", "is below 100 ms, no time to renew it")
	case c.Workers > mostLeases || c.Batch > mostLeases:
		return c, invalid("RelayConfig.Workers and Batch", fmt.Sprintf("are above %d", mostLeases))
	}
	return c, nil
}

const (
	minLeaseFor = 100 * time.Millisecond
	maxLeaseFor = 365 * 24 * time.Hour
	mostLeases  = 10_000 // held by one process
)

// Run delivers until ctx ends, and returns nil then. From then on no handler starts, and the
// entries that have not started are released. Running handlers get StopTimeout; those that go
// on longer have their ctx cancelled and are waited for. Unless one ignores its ctx, Run returns
// within StopTimeout plus 2 s, even if the server is unavailable.
//
// Run goes on through errors of the server. It warns in
// the log if Setup was forgotten, or was called by a process with another Config where all
// must agree. At most one Run or Drain at a time.
// Returns ErrInvalid if the relay runs already, ctx has an open transaction, or Config.Clock
// is outside the years 1 to 9999.
func (r *Relay) Run(ctx context.Context) error {
	ctx, err := refuseTransaction(ctx)
	if err != nil {
		return err
	}
	if _, err := r.store.soundNow(); err != nil { // else every claim would fail for it
		return err
	}
	r.warnWithoutSetup(ctx)
	r.store.lookAtSettings(outside(ctx))
	leave := r.store.relays.add(r)
	defer leave()
	defer context.AfterFunc(ctx, leave)() // one that stops is not woken any more
	defer r.store.bell.Listen(ctx, runner.StopLimit(r.cfg.StopTimeout), r.hear)()
	return running(r.runner.Run(ctx))
}

// Drain delivers until nothing is due by Config.Clock, and returns how many entries it
// delivered: for tests, and for jobs that run from time to time. What backs off or is
// leased by others is not due. At most one Run or Drain at a time.
// Returns ErrInvalid if the relay runs already, or ctx has an open transaction; else
// ctx's error, or that of a claim. That is a timeout if due executions could not be claimed for
// Config.OpTimeout, as when open transactions have locked them.
func (r *Relay) Drain(ctx context.Context) (int, error) {
	ctx, err := refuseTransaction(ctx)
	if err != nil {
		return 0, err
	}
	before := r.counted.Load()
	err = running(r.drain(ctx))
	return int(r.counted.Load() - before), wrapErr("drain", "", err)
}

// drain waits for executions that a transaction has locked.
func (r *Relay) drain(ctx context.Context) error {
	progressed := time.Now()
	for {
		before := r.counted.Load()
		err := r.runner.Drain(ctx)
		if r.counted.Load() > before {
			progressed = time.Now()
		}
		if !isUnclaimed(err) || !mongo.IsTimeout(err) || time.Since(progressed) >= r.store.cfg.OpTimeout {
			return err
		}
	}
}

func running(err error) error {
	if errors.Is(err, runner.ErrRunning) {
		return invalid("Relay", "runs already")
	}
	return err
}

// warnWithoutSetup tells of missing indexes: without them everything works, slower.
func (r *Relay) warnWithoutSetup(ctx context.Context) {
	bounded, cancel := r.store.bounded(outside(ctx))
	defer cancel()
	if missing := indexes.MissingNames(bounded, r.store.executions.Collection, r.store.indexes()); len(missing) > 0 {
		r.store.cfg.Logger.Warn("mongostore: indexes are missing, and what needs them scans the collection: call Store.Setup",
			"collection", r.store.executions.Name(), "missing", missing)
	}
}

// relaySet are the relays that run in this process on one store.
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

// add lets r be woken until leave is called.
func (rs *relaySet) add(r *Relay) (leave func()) {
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
	if i := slices.Index(rest, r); i >= 0 { // once: a second Run of it is refused, and leaves too
		rest = slices.Delete(rest, i, i+1)
	}
	rs.relays.Store(&rest)
}

// When a relay looks for work: at once where a commit of its own process made something due or the
// bell rings, at the time at which something is due next, and else by polling, on which alone
// everything depends.

const (
	restFor    = 5 * time.Second // between two looks where the bell can be heard
	leastRest  = time.Millisecond
	ringsAhead = 60.0 // seconds: a timer that fires later is found by polling
	landsSoon  = 0.1  // seconds: by then a transaction of the caller has mostly been committed
)

// wakeFor lets a relay look when what a commit has added is due, and reports whether one of this
// process does so at once. In a transaction of the caller nothing is there yet, and nobody tells when
// it will be.
func (s *Store) wakeFor(a *attempt, inTransaction bool) (atOnce bool) {
	due, owes := s.rules.DueAt(&a.Commit)
	if inTransaction {
		due = max(due, s.now()+landsSoon)
	}
	return owes && s.wakeRelays(a.ID, &a.Promoted.DefinitionID, due)
}

// wakeRelays lets a relay look at an execution when it is due: one of this process, and those of
// others where none runs here or all its workers are busy. A nil definition is not known: then the
// relays that serve only some are all woken.
func (s *Store) wakeRelays(id string, definition *string, due float64) (atOnce bool) {
	var able []*Relay
	for _, r := range s.relays.all() {
		switch {
		case len(r.cfg.Definitions) == 0, definition != nil && r.serves(*definition):
			able = append(able, r)
		case definition == nil:
			r.wakeAt(id, due)
		}
	}
	soon := due < s.now()+ringsAhead
	if len(able) > 0 {
		r := oneFor(id, able)
		held, free := r.runner.Holds(id), !r.runner.Busy()
		if ahead := max(due-s.now(), 0); soon && (held && ahead > 0 || !held && free) { // for held work that is due, the end of its lease does this
			r.runner.NotifyIfDelayed(time.Now().Add(duration(ahead)))
		}
		if atOnce = r.wakeAt(id, due); held || free {
			return atOnce
		}
	}
	if soon {
		s.bell.Ring(due)
	}
	return atOnce
}

// oneFor is the relay that holds an execution, else any.
func oneFor(id string, relays []*Relay) *Relay {
	if i := slices.IndexFunc(relays, func(r *Relay) bool { return r.runner.Holds(id) }); i >= 0 {
		return relays[i]
	}
	return relays[rand.IntN(len(relays))]
}

// wakeAt lets the relay look when something is due: an execution, or "" for what is not known.
func (r *Relay) wakeAt(id string, due float64) (atOnce bool) {
	if ahead := due - r.store.now(); ahead > 0 {
		r.runner.WakeAt(time.Now().Add(duration(ahead)))
		return false
	}
	r.runner.Wake(id)
	return true
}

// hear is told when something is due that others have left; 0: the bell has changed, and the pause with
// it.
func (r *Relay) hear(due float64) {
	if due == 0 {
		r.runner.WakeAt(time.Now())
		return
	}
	r.wakeAt("", due)
}

// rest is how long an idle relay sleeps: until something is due, and at most as long as usual, or
// longer where others can wake it. What is due and held may be that of a process that died, for
// which nobody rings.
func (r *Relay) rest(ctx context.Context, usual time.Duration) time.Duration {
	now := r.store.now()
	first, err := r.nextDue(ctx, math.Inf(-1))
	if err == nil && first > now && r.store.bell.Hears() {
		usual = r.longest
	}
	if err == nil && first <= now {
		first, err = r.nextDue(ctx, now)
	}
	if err != nil {
		return usual
	}
	return min(usual, max(duration(first-now), leastRest))
}

// nextDue is when an execution of the relay is due first after a time; infinite: none is.
func (r *Relay) nextDue(ctx context.Context, after float64) (float64, error) {
	docs, err := r.store.find(ctx, document.NextDue(after, r.cfg.Definitions))
	if err != nil || len(docs) == 0 {
		return math.Inf(1), err
	}
	due, _ := docs[0].Lookup("due_at").AsFloat64OK()
	return due, nil
}

// duration is a number of seconds, rounded up to a millisecond, and at most a year.
func duration(seconds float64) time.Duration {
	const year = 365 * 24 * 60 * 60
	return time.Duration(math.Ceil(min(seconds, year)*1000)) * time.Millisecond
}
