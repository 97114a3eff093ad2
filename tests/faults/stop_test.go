package faults_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/testenv/leasewatch"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

const (
	stopTimeout     = 200 * time.Millisecond
	stopBound       = stopTimeout + 2*time.Second // the documented limit for the Run of a relay or a bus to return
	engineStopBound = stopTimeout + 4*time.Second // an engine also tries to store the outcomes of its steps

	// stopSlack is for a busy machine. With it the limit is still far below the 10 s that the outbox
	// allows a command, which is the only timeout that this test cannot set to longTimeout.
	stopSlack   = 3 * time.Second
	longTimeout = time.Hour
)

// TestRunStopsDuringOutage cancels Run during an outage that began at each step of a delivery.
// Run must return within its documented limit.
func TestRunStopsDuringOutage(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true})
	t.Run("Silent", func(t *testing.T) { stopAll(t, cluster, func() {}, func() {}) })
	t.Run("Killed", func(t *testing.T) { stopAll(t, cluster, cluster.Node(0).Kill, cluster.Node(0).Restart) })
}

// stopCase defines the step of a delivery at which the outage begins.
type stopCase struct {
	name          string
	relay, bus    bool
	engine        bool // for both Run and Drain
	transactional bool
	commits       bool                                       // the relay's store commits until the outage begins
	backlog       int                                        // executions or keys beyond the first
	beforeRun     func(o *outage)                            // may be nil
	handle        func(ctx context.Context, o *outage) error // may be nil
}

var stopCases = []stopCase{
	{name: "Startup", relay: true, bus: true, engine: true, beforeRun: (*outage).beginAtNextCommand},
	{name: "Claim", relay: true, bus: true, engine: true, beforeRun: (*outage).beginAtLeaseWrite},
	{name: "CommitThatTakesALease", relay: true, commits: true, beforeRun: (*outage).beginAtHandover},
	{name: "HandlersRunning", relay: true, bus: true, engine: true, backlog: 20, handle: returnWhenCancelled(context.Canceled)},
	{name: "HandlerSucceedsLate", relay: true, bus: true, engine: true, handle: returnWhenCancelled(nil)},
	{name: "Acknowledgement", relay: true, bus: true, engine: true, handle: loseResult(nil)},
	{name: "Retry", relay: true, bus: true, engine: true, handle: loseResult(errors.New("failed"))},
	{name: "DeadLetter", relay: true, bus: true, engine: true, handle: loseResult(mongostore.Permanent(errors.New("failed")))},
	{name: "UpdateInHandler", relay: true, handle: writeUntil("update")},
	{name: "WriteInTransaction", bus: true, engine: true, transactional: true, handle: writeUntil("insert")},
	{name: "CommitOfTransaction", bus: true, engine: true, transactional: true, handle: writeUntil("commitTransaction")},
}

func returnWhenCancelled(result error) func(context.Context, *outage) error {
	return func(ctx context.Context, o *outage) error {
		o.begin()
		<-ctx.Done()
		return result
	}
}

// loseResult loses the reply to the write that stores the handler's result.
func loseResult(result error) func(context.Context, *outage) error {
	return func(_ context.Context, o *outage) error {
		o.beginAtLeaseWrite()
		return result
	}
}

// writeUntil writes in the handler, and loses the reply to the command.
func writeUntil(command string) func(context.Context, *outage) error {
	return func(ctx context.Context, o *outage) error {
		o.beginAt(func(m *mongotest.Message) bool { return m.Command == command })
		return o.write(ctx)
	}
}

// stopAll brings all cases to their outage, applies the fault and cancels them together.
func stopAll(t *testing.T, cluster *mongotest.Cluster, fault, repair func()) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	runs := prepareOutages(t, cluster)
	for _, o := range runs {
		o.start(ctx)
		if o.commits {
			go o.commitUntilOutage(t.Context())
		}
	}
	for _, o := range runs {
		select {
		case <-o.begun:
		case <-time.After(mongotest.Timeout):
			t.Fatalf("%s: the step that starts the outage was not reached", o.name)
		}
	}
	fault()
	cancelled := time.Now()
	cancel()
	limits := map[time.Duration]<-chan struct{}{
		stopBound:       afterScheduled(t.Context(), stopBound+stopSlack),
		engineStopBound: afterScheduled(t.Context(), engineStopBound+stopSlack),
	}
	// Check the shorter bound first, or the wait for an engine would hide a relay that is late.
	slices.SortStableFunc(runs, func(a, b *outage) int { return cmp.Compare(a.bound, b.bound) })
	for _, o := range runs {
		o.requireStopped(t, cancelled, limits[o.bound])
	}
	repair()
	var ends sync.WaitGroup
	for _, o := range runs {
		ends.Go(func() { o.end(t) })
	}
	ends.Wait()
}

func prepareOutages(t *testing.T, cluster *mongotest.Cluster) (runs []*outage) {
	direct, database := cluster.Client(), fmt.Sprint("stop_", time.Now().UnixNano())
	defer func() { require.NoError(t, direct.Disconnect(t.Context())) }() // while the server is up
	for i, c := range stopCases {
		database := fmt.Sprint(database, "_", i)
		if c.relay {
			runs = append(runs, newOutage(t, cluster, "Relay", c).withRelay(t, direct, database))
		}
		if c.bus {
			runs = append(runs, newOutage(t, cluster, "Bus", c).withBus(t, direct, database))
		}
		if c.engine {
			runs = append(runs, newOutage(t, cluster, "Engine", c).withEngine(t, direct, database, runEngine))
			runs = append(runs, newOutage(t, cluster, "Drain", c).withEngine(t, direct, database+"_drain", drainEngine))
		}
	}
	return runs
}

// afterScheduled measures d in short sleeps, so that time in which the process gets no CPU does not count.
func afterScheduled(ctx context.Context, d time.Duration) <-chan struct{} {
	const step = 50 * time.Millisecond
	elapsed := make(chan struct{})
	go func() {
		defer close(elapsed)
		for range d / step {
			select {
			case <-ctx.Done():
				return
			case <-time.After(step):
			}
		}
	}()
	return elapsed
}

// outage is a relay, bus or engine behind a proxy that drops all traffic once begin is called.
type outage struct {
	stopCase
	proxy  *mongotest.Proxy
	client *mongo.Client
	store  *mongostore.Store // nil for a bus or an engine
	run    func(context.Context) error
	write  func(context.Context) error // performs the handler's write
	bound  time.Duration               // the documented limit for run to return

	begin func()
	begun chan struct{}

	committed chan commitOutcome // receives the last commit of commitUntilOutage

	returned   chan struct{}
	returnedAt time.Time
	err        error
}

func newOutage(t *testing.T, cluster *mongotest.Cluster, kind string, c stopCase) *outage {
	o := &outage{stopCase: c, proxy: mongotest.NewProxy(t, cluster.Node(0).Addr()), begun: make(chan struct{}), returned: make(chan struct{})}
	o.bound = stopBound
	o.name, o.committed = kind+"/"+c.name, make(chan commitOutcome, 1)
	o.client = mongotest.Connect(t, cluster.URI(), mongotest.Through(o.proxy), options.Client().SetServerSelectionTimeout(longTimeout).SetConnectTimeout(longTimeout))
	o.begin = sync.OnceFunc(func() {
		o.proxy.OnRequest(mongotest.Always(mongotest.Drop))
		o.proxy.ShowHousekeeping(true)
		close(o.begun)
	})
	o.beginAt(func(*mongotest.Message) bool { return false })
	return o
}

// beginAt lets the server apply the next matching command, and begins the outage before its reply.
func (o *outage) beginAt(matches func(*mongotest.Message) bool) {
	o.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if matches(m) {
			o.begin()
		}
		if isClosed(o.begun) {
			return mongotest.Drop
		}
		return mongotest.Pass
	})
}

// end lets the client find the server before it is disconnected. Commands that outlive Run
// would otherwise spin in the driver's server selection until they time out.
func (o *outage) end(t *testing.T) {
	o.proxy.OnRequest(nil)
	o.proxy.OnReply(nil)
	o.proxy.CutAll()
	assert.Eventually(t, func() bool { return o.client.Ping(t.Context(), nil) == nil }, mongotest.Timeout, 10*time.Millisecond, o.name)
	if o.commits {
		o.checkLastCommit(t)
	}
}

type commitOutcome struct {
	id  string
	err error
}

// commitUntilOutage creates executions until one of those commits takes its lease. That commit outlasts Run.
func (o *outage) commitUntilOutage(ctx context.Context) {
	var last commitOutcome
	for n := 0; last.err == nil && !isClosed(o.begun) && wait.For(ctx, 20*time.Millisecond); n++ {
		last.id = fmt.Sprint("new-", n)
		x := &counter{Header: mongostore.Header{ID: last.id}}
		_, last.err = o.store.Commit(ctx, x, mongostore.Changes{Emits: []mongostore.Emit{{Event: n}}})
	}
	o.committed <- last
}

// checkLastCommit requires that the commit succeeds after the outage, and that its event can be claimed as untried.
func (o *outage) checkLastCommit(t *testing.T) {
	last, ok := mongotest.TryReceive(t, o.committed, o.name)
	if !ok || last.err != nil {
		t.Errorf("%s: the commit did not succeed: %v", o.name, last.err)
		return
	}
	assert.Eventually(t, func() bool {
		leases, _ := o.store.Claim(t.Context(), mongostore.ClaimOptions{}) // a failed claim is repeated
		i := slices.IndexFunc(leases, func(l *mongostore.Lease) bool { return l.ExecutionID == last.id })
		return i >= 0 && assert.Equal(t, 1, leases[i].Attempt, o.name)
	}, mongotest.Timeout, 10*time.Millisecond, "%s: the lease has outlasted the relay", o.name)
}

func (o *outage) beginAtHandover() {
	o.beginAt(func(m *mongotest.Message) bool { return leasewatch.TakesLease(m.Request) })
}

func (o *outage) beginAtNextCommand() { o.beginAt(func(*mongotest.Message) bool { return true }) }

// beginAtLeaseWrite waits for a command that takes or ends a lease.
func (o *outage) beginAtLeaseWrite() {
	o.beginAt(func(m *mongotest.Message) bool {
		collection, _ := m.Request.Lookup(m.Command).StringValueOK()
		hasLeases := slices.Contains([]string{"executions", "outbox_deliveries", "flow_executions"}, collection)
		return (m.Command == "update" || m.Command == "findAndModify") && hasLeases
	})
}

func (o *outage) handler(ctx context.Context) error {
	if o.handle == nil {
		return nil
	}
	return o.handle(ctx, o)
}

func (o *outage) withRelay(t *testing.T, direct *mongo.Client, database string) *outage {
	for i := range 1 + o.backlog {
		x := &counter{Header: mongostore.Header{ID: fmt.Sprint("x-", i)}}
		_, err := newExecutionStore(t, direct, database).Commit(t.Context(), x, mongostore.Changes{Emits: []mongostore.Emit{{Event: i}}})
		require.NoError(t, err)
	}
	store, err := mongostore.New(o.client, mongostore.Config{Database: database, OpTimeout: longTimeout, OutcomeTimeout: longTimeout})
	require.NoError(t, err)
	relay, err := store.NewRelay(mongostore.Handlers{
		Outbox: func(ctx context.Context, _ mongostore.OutboxEntry) error { return o.handler(ctx) },
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer:  func(context.Context, mongostore.Timer) error { return nil },
	}, mongostore.RelayConfig{StopTimeout: stopTimeout, LeaseFor: longTimeout})
	require.NoError(t, err)
	o.store, o.run = store, relay.Run
	o.write = func(ctx context.Context) error {
		var x counter
		_, err := store.Update(ctx, "x-0", &x, mongostore.UpdateOptions{}, func(*mongostore.Changes) error {
			x.Handled++
			return nil
		})
		return err
	}
	return o
}

func (o *outage) withBus(t *testing.T, direct *mongo.Client, database string) *outage {
	publisher := newOutboxStore(t, direct, database)
	var messages []outbox.Message
	for i := range 1 + o.backlog {
		id := fmt.Sprint("e-", i)
		messages = append(messages, outbox.Message{ID: id, Type: "t", Key: id, Payload: id, Handlers: []string{"handler"}})
	}
	require.NoError(t, publisher.Transaction(t.Context(), func(ctx context.Context) error { return publisher.Append(ctx, messages...) }))
	bus, err := outbox.NewBus(newOutboxStore(t, o.client, database), outbox.BusConfig{StopTimeout: stopTimeout, LeaseFor: longTimeout})
	require.NoError(t, err)
	handle := func(ctx context.Context, _ outbox.Event[eventID]) error { return o.handler(ctx) }
	require.NoError(t, outbox.Subscribe(bus, "handler", handle, outbox.SubscribeOptions{Transactional: o.transactional, Timeout: longTimeout / 2}))
	o.run = bus.Run
	o.write = func(ctx context.Context) error {
		_, err := o.client.Database(database).Collection("effects").InsertOne(ctx, bson.D{})
		return err
	}
	return o
}

func (o *outage) withEngine(t *testing.T, direct *mongo.Client, database string, run func(context.Context, *flow.Engine) error) *outage {
	newEngine := func(client *mongo.Client) (*flow.Engine, *flow.Workflow[int, int]) {
		store, err := mongostore.New(client, mongostore.Config{Database: database, OpTimeout: longTimeout, OutcomeTimeout: longTimeout})
		require.NoError(t, err)
		e, err := flow.New(store, flow.Options{StopTimeout: stopTimeout, LeaseFor: longTimeout})
		require.NoError(t, err)
		return e, flow.Register(e, "w", o.workflow)
	}
	starter, w := newEngine(direct)
	require.NoError(t, starter.Setup(t.Context()))
	for i := range 1 + o.backlog {
		_, err := w.Start(t.Context(), fmt.Sprint("run-", i), 0)
		require.NoError(t, err)
	}
	e, _ := newEngine(o.client)
	o.bound = engineStopBound
	o.run = func(ctx context.Context) error { return run(ctx, e) }
	o.write = func(ctx context.Context) error {
		_, err := o.client.Database(database).Collection("effects").InsertOne(ctx, bson.D{})
		return err
	}
	return o
}

func (o *outage) workflow(c *flow.Context, _ int) (int, error) {
	step := func(ctx context.Context) (int, error) { return 0, o.handler(ctx) }
	if o.transactional {
		return flow.Transaction(c, "step", step)
	}
	return flow.Step(c, "step", step)
}

func runEngine(ctx context.Context, e *flow.Engine) error { return e.Run(ctx) }

// drainEngine behaves like Run. Drain itself may return the error of the outage, even before ctx has ended.
func drainEngine(ctx context.Context, e *flow.Engine) error {
	_, _ = e.Drain(ctx)
	<-ctx.Done()
	return nil
}

func (o *outage) start(ctx context.Context) {
	if o.beforeRun != nil {
		o.beforeRun(o)
	}
	go func() {
		defer close(o.returned)
		o.err = o.run(ctx)
		o.returnedAt = time.Now()
	}()
}

func (o *outage) requireStopped(t *testing.T, cancelled time.Time, limit <-chan struct{}) {
	select {
	case <-o.returned:
	case <-limit:
	}
	switch {
	case !isClosed(o.returned):
		t.Errorf("%s: Run has not returned after %s; the bound is %s", o.name, time.Since(cancelled).Round(time.Millisecond), o.bound)
	case o.err != nil || o.returnedAt.Before(cancelled):
		t.Errorf("%s: Run returned %v, %s after its ctx ended", o.name, o.err, o.returnedAt.Sub(cancelled))
	default:
		t.Logf("%s: Run returned after %s; the bound is %s", o.name, o.returnedAt.Sub(cancelled).Round(time.Millisecond), o.bound)
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
