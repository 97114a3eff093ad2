package outbox_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/outbox"
)

const (
	propertyKeys    = 20
	keyActivePeriod = 2500 * time.Millisecond // a key gets appends in one period of three, so that appends cannot hide a stalled key queue
	purgeAge        = 4 * time.Second
	publishTimeout  = 2500 * time.Millisecond // timeout of one transaction
	republishWindow = 500 * time.Millisecond  // plus publishTimeout, must be below purgeAge: a purged ID would count as new

	// Crashing claimers run in cycles, and most restart only at the start of a cycle, because a new Store
	// sweeps all key queues and would hide a stall left by a crash.
	crashCycle       = 3500 * time.Millisecond
	crashWindowStart = 600 * time.Millisecond // offset of the crash window in the cycle
	crashWindow      = 500 * time.Millisecond
)

var propertyHandlers = []string{"a", "b", "c"}

// propertyWorld is the state shared by all simulated processes.
type propertyWorld struct {
	t             *testing.T
	uri, database string
	seed          uint64
	admin         *mongo.Client
	isSharded     bool
	h             *propertyHistory
	commits       *commitLog
	heads         *stallWatcher
	processes     atomic.Uint64
	events        atomic.Uint64
	wg            sync.WaitGroup

	crashes, releases, claims, burials, requeues, purged atomic.Int64

	mu       sync.Mutex
	errors   map[string]int // count by error text, for the report
	orphaned bson.A         // sessions of crashed processes
}

// process is one simulated process.
type process struct {
	*propertyWorld
	*killable
	name  string
	rnd   *rand.Rand
	store *outbox.Store
	ctx   context.Context // ends when the run ends or the process crashes
}

// supervise runs life in a simulated process, and starts a new process after each crash, until ctx ends. The
// new process does not wait for the old life to return. If between is not nil, it is called before each
// restart.
func (w *propertyWorld) supervise(ctx context.Context, kind string, life func(p *process), between func(rnd *rand.Rand)) {
	w.wg.Go(func() {
		rnd := rand.New(rand.NewPCG(w.seed, 1<<32+w.processes.Load()))
		for ctx.Err() == nil {
			p, end := w.start(ctx, kind)
			w.wg.Go(func() {
				life(p)
				end()
			})
			<-p.ctx.Done()
			if p.isDead() {
				w.crashes.Add(1)
			}
			after := time.Duration(rnd.IntN(500)) * time.Millisecond
			w.wg.Go(func() { w.endTransactions(p, after) })
			if between != nil {
				between(rnd)
			}
		}
	})
}

func (w *propertyWorld) start(ctx context.Context, kind string) (*process, func()) {
	number := w.processes.Add(1)
	p := &process{
		propertyWorld: w, killable: newKillable(w.t, w.uri, &w.releases),
		name: fmt.Sprintf("%s%d", kind, number), rnd: rand.New(rand.NewPCG(w.seed, number)),
	}
	store, err := outbox.New(p.client, outbox.Config{Database: w.database})
	require.NoError(w.t, err)
	p.store = store
	var cancel context.CancelFunc
	p.ctx, cancel = context.WithCancel(ctx)
	stop := context.AfterFunc(p.died, cancel)
	return p, func() {
		stop()
		cancel()
		w.wg.Go(func() {
			p.close()
			// A killed client's last notification lasts until its server selections time out, and would count as a leak.
			_ = store.FlushNotifications(context.Background()) // fails only if its context ends
		})
	}
}

// endTransactions aborts the transactions that a crashed process left open, as the server would after a
// minute.
func (w *propertyWorld) endTransactions(p *process, after time.Duration) {
	time.Sleep(after) // the transactions hold their locks until then
	left := p.orphans()
	w.mu.Lock()
	w.orphaned = append(w.orphaned, left...)
	w.mu.Unlock()
	w.killSessions(left)
}

// killSessions kills sessions on the server. It is called again at the end of the run, because a command in
// flight may have arrived after the first call.
func (w *propertyWorld) killSessions(left bson.A) {
	if len(left) > 0 {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		if err := w.admin.Database("admin").RunCommand(ctx, bson.D{{Key: "killSessions", Value: left}}).Err(); err != nil {
			w.h.violate("failed to abort the transactions of a crashed process: %s", err.Error())
		}
	}
}

var digits = regexp.MustCompile(`-?[0-9.]+`)

// countError tallies a non-nil error for the report.
func (w *propertyWorld) countError(what string, err error) {
	if err == nil {
		return
	}
	text := digits.ReplaceAllString(fmt.Sprintf("%s: %.120s", what, err.Error()), "#")
	w.mu.Lock()
	defer w.mu.Unlock()
	w.errors[text]++
}

// pause sleeps for a random duration between from and to.
func (p *process) pause(from, to time.Duration) {
	sleepCtx(p.ctx, from+time.Duration(p.rnd.Int64N(int64(to-from)+1)))
}

func (p *process) chance(percent int) bool { return p.rnd.IntN(100) < percent }

// randomHandlers returns all handlers with the given probability in percent, and otherwise a random subset.
func (p *process) randomHandlers(allPercent int) []string {
	if p.chance(allPercent) {
		return slices.Clone(propertyHandlers)
	}
	some := slices.Clone(propertyHandlers)
	p.rnd.Shuffle(len(some), func(i, j int) { some[i], some[j] = some[j], some[i] })
	return some[:1+p.rnd.IntN(len(some))]
}

// randomKey usually returns a key that is in its active period, sometimes one of two keys that are always
// active, and sometimes no key.
func (p *process) randomKey() string {
	if p.chance(8) {
		return ""
	}
	turn := int(p.h.now() / keyActivePeriod)
	if p.chance(10) {
		return fmt.Sprintf("key-%d", p.rnd.IntN(2))
	}
	for {
		if i := p.rnd.IntN(propertyKeys); (i+turn)%3 == 0 {
			return fmt.Sprintf("key-%d", i)
		}
	}
}

func (w *propertyWorld) startProcesses(ctx context.Context) {
	for range 8 {
		w.supervise(ctx, "publisher", runPublisher, nil)
	}
	for range 4 {
		w.supervise(ctx, "claimer", func(p *process) { runClaimer(p) }, nil)
	}
	for range 8 {
		w.supervise(ctx, "crashing-claimer", runCrashingClaimer, func(rnd *rand.Rand) {
			if rnd.IntN(5) > 0 {
				sleepCtx(ctx, w.untilCycle(1, 0))
			}
		})
	}
	w.supervise(ctx, "requeuer", runRequeuer, nil)
	w.supervise(ctx, "burier", runBurier, nil)
	if !w.isSharded {
		w.supervise(ctx, "purger", runPurger, nil)
		w.supervise(ctx, "purger", runPurger, nil)
	}
}

// untilCycle returns the time until the offset into in a cycle; coming is 0 for the current cycle and 1 for
// the next.
func (w *propertyWorld) untilCycle(coming int, into time.Duration) time.Duration {
	now := w.h.now()
	return now.Truncate(crashCycle) + time.Duration(coming)*crashCycle + into - now
}

// checkPeriodically checks the history every second until ctx ends.
func (w *propertyWorld) checkPeriodically(ctx context.Context) {
	for ctx.Err() == nil {
		sleepCtx(ctx, time.Second)
		w.check(context.WithoutCancel(ctx))
	}
}

// check verifies the history against the oplog. It copies the claims before reading the oplog and the
// publications afterwards, so that every claim is in the oplog and every oplog event has a publication.
func (w *propertyWorld) check(ctx context.Context) historySnapshot {
	r := w.h.snapshot()
	read := w.commits.read
	if w.isSharded {
		read = func(ctx context.Context) error { return w.commits.readStored(ctx, w.admin.Database(w.database)) }
	}
	if err := read(ctx); err != nil {
		w.h.violate("failed to read the commits: %s", err.Error())
	}
	r.publications = w.h.snapshot().publications
	for _, v := range checkHistory(r, w.commits) {
		w.h.violate("%s", v)
	}
	return r
}

// drain completes all remaining deliveries with a new Store. It has no overall timeout, and fails if nothing
// is completed for longer than any lease lasts.
func (w *propertyWorld) drain(ctx context.Context) {
	p, end := w.start(ctx, "drain")
	defer end()
	for progress := time.Now(); time.Since(progress) < 30*time.Second; {
		called := w.h.now()
		ds, err := p.store.Claim(ctx, outbox.ClaimOptions{Handlers: propertyHandlers, Limit: 100, LeaseFor: 20 * time.Second})
		w.countError("drain: claim", err)
		holds := w.h.recordClaim(p.name, called, ds)
		if len(ds) > 0 {
			finished := w.h.beginFinish("complete", holds...)
			err := p.store.Complete(ctx, ds...)
			w.countError("drain: complete", err)
			if err == nil {
				finished(acknowledged)
				progress = time.Now()
			}
			continue
		}
		if err := w.heads.read(ctx); err == nil && w.heads.unfinished == 0 {
			return
		}
		sleepCtx(ctx, 50*time.Millisecond)
	}
	w.h.violate("the drain made no progress, %d deliveries are unfinished", w.heads.unfinished)
}

// statuses returns the stored status of every delivery, by ID.
func (w *propertyWorld) statuses(ctx context.Context) (map[string]string, error) {
	docs, err := findProjected(ctx, w.admin.Database(w.database).Collection("outbox_deliveries"), bson.D{}, bson.D{{Key: "status", Value: 1}})
	all := make(map[string]string, len(docs))
	for _, doc := range docs {
		all[doc.Lookup("_id").StringValue()] = doc.Lookup("status").StringValue()
	}
	return all, err
}
