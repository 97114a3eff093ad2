package faults_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// lossyProxy randomly drops, delays, cuts off and duplicates messages.
type lossyProxy struct {
	leases *leaseReplyLoss // if set before start, more replies to commits that take or end a lease are lost

	proxy *mongotest.Proxy
	mu    sync.Mutex
	rnd   *rand.Rand

	batches *batchCoverage // if set before start, replies to its batches get more faults, and lost ones are counted

	drops atomic.Pointer[func(*mongotest.Message) bool] // if not nil, selects further requests to drop
}

func newLossyProxy(t *testing.T, addr string, seed, stream uint64) *lossyProxy {
	t.Helper()
	return &lossyProxy{proxy: mongotest.NewProxy(t, addr), rnd: rand.New(rand.NewPCG(seed, stream))}
}

// faultRates holds the number of messages in 10,000 that each fault affects.
type faultRates struct {
	cut, strand, drop, delay, twice int // requests
	replyCut, replyDrop, replyDelay int

	batchReplyCut, batchReplyDrop, batchReplyDelay int // higher, because few commands are batches
}

var (
	moderateFaults = faultRates{
		cut: 50, strand: 30, drop: 4, delay: 96, twice: 80, replyCut: 80, replyDrop: 4, replyDelay: 96,
		batchReplyCut: 800, batchReplyDrop: 4, batchReplyDelay: 1000,
	}
	// heavyFaults mainly raises the rates of cut replies and of writes that arrive after a disconnect.
	heavyFaults = faultRates{
		cut: 50, strand: 150, drop: 20, delay: 50, twice: 30, replyCut: 200, replyDrop: 20, replyDelay: 80,
		batchReplyCut: 800, batchReplyDrop: 400, batchReplyDelay: 2000,
	}
)

// start begins injecting faults at the given rates.
func (l *lossyProxy) start(w faultRates) {
	l.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if drops := l.drops.Load(); drops != nil && (*drops)(m) {
			return mongotest.Drop
		}
		switch l.pick(w.cut, w.strand, w.drop, w.delay, w.twice) {
		case 0:
			return mongotest.Cut
		case 1:
			return mongotest.Strand(l.randomRelease())
		case 2:
			return mongotest.Drop
		case 3:
			return l.delay()
		case 4:
			if !inTransaction(m) {
				return mongotest.Twice
			}
		}
		return mongotest.Pass
	})
	l.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if l.leases != nil && l.leases.loses(m, l.pick(300) == 0) {
			return mongotest.Cut
		}
		if l.batches != nil {
			if count := l.batches.countFor(m.Request); count != nil {
				return l.disturbBatchReply(w, count)
			}
		}
		switch l.pick(w.replyCut, w.replyDrop, w.replyDelay) {
		case 0:
			return mongotest.Cut
		case 1:
			return mongotest.Drop
		case 2:
			return l.delay()
		}
		return mongotest.Pass
	})
}

// disturbBatchReply chooses the fault for the reply to a batch. It cuts off the first replies, so that a short
// run does not depend on chance to lose some.
func (l *lossyProxy) disturbBatchReply(w faultRates, count *batchCount) mongotest.Action {
	fault := l.pick(w.batchReplyCut, w.batchReplyDrop, w.batchReplyDelay)
	switch {
	case fault == 0 || count.repliesLost.Load() < l.batches.minRepliesLost:
		count.repliesLost.Add(1)
		return mongotest.Cut
	case fault == 1:
		count.repliesLost.Add(1)
		return mongotest.Drop
	case fault == 2: // long enough for other commits to be acknowledged, and at times for the batch to be overdue
		return mongotest.Delay(time.Duration(l.randIntN(400)) * time.Millisecond)
	}
	return mongotest.Pass
}

// pick returns index i with probability chances[i]/10,000, and otherwise -1.
func (l *lossyProxy) pick(chances ...int) int {
	n := l.randIntN(10_000)
	for i, chance := range chances {
		if n -= chance; n < 0 {
			return i
		}
	}
	return -1
}

func (l *lossyProxy) delay() mongotest.Action {
	return mongotest.Delay(time.Duration(l.randIntN(30)) * time.Millisecond)
}

func (l *lossyProxy) stop() {
	l.proxy.OnRequest(nil)
	l.proxy.OnReply(nil)
}

func (r *faultRecord) addNetworkFaults(p *mongotest.Proxy) {
	replies := p.Replies()
	r.Injected += countFaults(p)
	r.LostReplies += int64(replies.Cut + replies.Dropped + replies.Stranded)
}

// countFaults returns the number of faults that p has injected.
func countFaults(p *mongotest.Proxy) int64 {
	n := 0
	for _, c := range []mongotest.Counts{p.Requests(), p.Replies()} {
		n += c.Cut + c.Dropped + c.Delayed + c.Held + c.Stranded + c.Doubled
	}
	return int64(n)
}

func (l *lossyProxy) randIntN(n int) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.rnd.IntN(n)
}

// randomRelease returns a channel that is closed within a second.
func (l *lossyProxy) randomRelease() <-chan struct{} {
	release := make(chan struct{})
	time.AfterFunc(time.Duration(l.randIntN(1000))*time.Millisecond, func() { close(release) })
	return release
}

// inTransaction reports whether m is part of a transaction. Such commands must not be duplicated: they are
// not idempotent, and no driver resends them.
func inTransaction(m *mongotest.Message) bool {
	_, err := m.Request.LookupErr("autocommit")
	return err == nil
}

// shortTransactionLifetime makes the server abort orphaned transactions after 3 s instead of a minute. A
// request that arrives after its abort opens such a transaction.
var shortTransactionLifetime = []string{"--setParameter", "transactionLifetimeLimitSeconds=3"}

// topologies are the server configurations to test. Each test starts its own servers.
var topologies = []struct {
	name string
	opts mongotest.Options
}{
	{"standalone", mongotest.Options{}},
	{"replica set of one", mongotest.Options{ReplicaSet: true, Args: shortTransactionLifetime}},
}

// lossyClients returns n clients with a lossy proxy each. They are separate because a cut connection makes
// the driver mark the server as unknown for all users of a client.
func lossyClients(t *testing.T, cluster *mongotest.Cluster, seed uint64, n int, opts ...*options.ClientOptions) (clients []*mongo.Client, proxies []*lossyProxy) {
	t.Helper()
	for i := range n {
		l := newLossyProxy(t, cluster.Node(0).Addr(), seed, uint64(100+i))
		through := append([]*options.ClientOptions{mongotest.Through(l.proxy), options.Client().SetServerSelectionTimeout(2 * time.Second)}, opts...)
		clients, proxies = append(clients, cluster.Client(through...)), append(proxies, l)
		t.Cleanup(l.proxy.CutAll) // a batch whose reply was dropped would delay the client's disconnect
	}
	return clients, proxies
}

// TestWorkloadsOnLossyNetwork runs the commit, relay and outbox workloads under random network faults, with and
// without retryable writes.
func TestWorkloadsOnLossyNetwork(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	seed := mongotest.Seed(t)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var finish []func()
	for _, topology := range topologies {
		cluster := mongotest.Start(t, topology.opts)
		for _, retries := range []bool{false, true} {
			r := faultRecord{Kind: "network", Fault: fmt.Sprintf("messages dropped, cut off, delayed or duplicated; retryable writes %t", retries), Topology: topology.name}
			finish = append(finish, startLossyCommits(ctx, t, cluster, seed, retries, r))
			if topology.opts.ReplicaSet || !retries { // a standalone has no retryable writes
				finish = append(finish, startLossyHandovers(t, cluster, seed, retries, r))
			}
			if topology.opts.ReplicaSet {
				finish = append(finish, startLossyEvents(ctx, t, cluster, seed, retries, r))
			}
		}
	}
	time.Sleep(faultDuration(t))
	stop()
	for _, f := range finish {
		f()
	}
}

// startLossyCommits starts the commit workload. Call finish after ctx ends to wait for the workers and check
// the results.
func startLossyCommits(ctx context.Context, t *testing.T, cluster *mongotest.Cluster, seed uint64, retries bool, r faultRecord) (finish func()) {
	t.Helper()
	database := fmt.Sprintf("commits_%t", retries)
	batches := &batchCoverage{database: database, minRepliesLost: minBatchRepliesLost}
	clients, proxies := lossyClients(t, cluster, seed, 6, options.Client().SetRetryWrites(retries), batches.monitor())
	work := newCommitWorkload(8, &r)
	direct, err := mongostore.New(cluster.Client(), mongostore.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, direct.Setup(t.Context()))
	var workers sync.WaitGroup
	for i, client := range clients {
		store, err := mongostore.New(client, mongostore.Config{Database: database})
		require.NoError(t, err)
		proxies[i].batches = batches
		proxies[i].start(moderateFaults)
		if i < 2 { // bursts on every client would take the CPU from the other workers
			workers.Go(func() { work.runBursts(ctx, t, store, batches, i, rand.New(rand.NewPCG(seed, uint64(2000+i)))) })
		}
		for w := range 4 {
			w += 4 * i
			workers.Go(func() { work.runWorker(ctx, t, store, w, rand.New(rand.NewPCG(seed, uint64(w)))) })
		}
	}
	return func() {
		workers.Wait()
		stopFaults(&r, proxies)
		work.check(t, cluster.Client().Database(database))
		batches.check(t)
		reportAndCheck(t, &r)
	}
}

func startLossyHandovers(t *testing.T, cluster *mongotest.Cluster, seed uint64, retries bool, r faultRecord) (finish func()) {
	t.Helper()
	clients, proxies := lossyClients(t, cluster, seed, 2, options.Client().SetRetryWrites(retries))
	leases := newLeaseReplyLoss()
	for _, l := range proxies {
		l.leases = leases
		l.start(moderateFaults)
	}
	finishWorkload := startQuietWorkload(t, cluster.Client(), fmt.Sprintf("relay_%t", retries), &r, clients...)
	return func() {
		hasLostReplies := func() bool { return leases.taking.Load() >= minLeaseRepliesLost }
		require.Eventually(t, hasLostReplies, retryTimeout, 20*time.Millisecond, "too few commits took a lease")
		for _, l := range proxies {
			l.stop()
			l.proxy.CutAll() // ends the wait for a dropped reply
		}
		finishWorkload()
		t.Log(leases)
		stopFaults(&r, proxies)
		reportAndCheck(t, &r)
	}
}

func startLossyEvents(ctx context.Context, t *testing.T, cluster *mongotest.Cluster, seed uint64, retries bool, r faultRecord) (finish func()) {
	t.Helper()
	database := fmt.Sprintf("events_%t", retries)
	clients, proxies := lossyClients(t, cluster, seed, 6, options.Client().SetRetryWrites(retries))
	work := newOutboxWorkload(20, &r)
	direct, err := outbox.New(cluster.Client(), outbox.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, direct.Setup(t.Context()))
	require.NoError(t, cluster.Client().Database(database).CreateCollection(t.Context(), "orders"))
	var workers sync.WaitGroup
	for i, client := range clients {
		store, err := outbox.New(client, outbox.Config{Database: database})
		require.NoError(t, err)
		orders := client.Database(database).Collection("orders")
		proxies[i].start(moderateFaults)
		rnd := rand.New(rand.NewPCG(seed, uint64(i)))
		if i%2 == 0 {
			workers.Go(func() { work.publish(ctx, t, store, orders, i, rnd) })
		} else {
			workers.Go(func() { work.consume(ctx, t, store, rnd) })
		}
	}
	return func() {
		workers.Wait()
		stopFaults(&r, proxies)
		work.check(t, direct, cluster.Client().Database(database))
		reportAndCheck(t, &r)
	}
}

// stopFaults stops the proxies' faults and adds their counts to r.
func stopFaults(r *faultRecord, proxies []*lossyProxy) {
	for _, l := range proxies {
		l.stop()
		r.addNetworkFaults(l.proxy)
	}
}
