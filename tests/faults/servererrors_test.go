package faults_test

import (
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// writeCommands lists every write command that the stores use.
var writeCommands = []string{"insert", "update", "findAndModify", "delete", "commitTransaction", "abortTransaction"}

// serverErrorCodes mixes retryable errors, errors after which a write may have been applied, and definite
// failures.
var serverErrorCodes = []int{6, 7, 50, 64, 89, 91, 112, 189, 262, 9001, 10107, 11600, 11601, 11602, 13435, 13436, 1, 2, 251}

var writeConcernErrorCodes = []int{64, 79, 91, 100, 189, 10107, 11600, 11602}

func randomFailPoint(rnd *rand.Rand) mongotest.FailPoint {
	fp := mongotest.FailPoint{Times: 1 + rnd.IntN(4), Commands: writeCommands}
	if rnd.IntN(2) == 0 {
		n := rnd.IntN(len(writeCommands))
		fp.Commands = writeCommands[n : n+1]
	}
	switch rnd.IntN(3) {
	case 0:
		fp.ErrorLabels = []string{}
	case 1:
		fp.ErrorLabels = []string{"RetryableWriteError"}
	}
	switch rnd.IntN(5) {
	case 0, 1:
		fp.WriteConcernError = bson.D{{Key: "code", Value: writeConcernErrorCodes[rnd.IntN(len(writeConcernErrorCodes))]}, {Key: "errmsg", Value: "injected error"}}
	case 2:
		fp.CloseConnection = true
	default:
		fp.ErrorCode = serverErrorCodes[rnd.IntN(len(serverErrorCodes))]
	}
	return fp
}

// TestServerWriteErrors uses fail points to make every write command fail with a variety of errors.
func TestServerWriteErrors(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	for _, topology := range topologies {
		t.Run(topology.name, func(t *testing.T) {
			t.Parallel()
			seed := mongotest.Seed(t)
			cluster := mongotest.Start(t, topology.opts)
			var clients []*mongo.Client
			for i := range 8 { // many clients, because each spends 500 ms on rediscovery after a not-primary error
				clients = append(clients, cluster.Client(shortSelectionTimeout, fastPolling, options.Client().SetRetryWrites(i%2 == 0 && topology.opts.ReplicaSet)))
			}
			w := workloadConfig{
				fault: "write concern errors, retryable and non-retryable server errors", kind: "server-error", topology: topology.name, seed: seed,
				committers: 32, workersPerRole: 8, transactions: topology.opts.ReplicaSet, checkClient: cluster.Client(), client: roundRobin(clients...),
			}.start(t)
			rnd := rand.New(rand.NewPCG(seed, 1000))
			control := cluster.Client()
			before := disableFailPoint(t, control)
			for end := time.Now().Add(faultDuration(t)); time.Now().Before(end); {
				mongotest.FailCommand(t, control, randomFailPoint(rnd))
				time.Sleep(time.Duration(20+rnd.IntN(60)) * time.Millisecond) // let the workload run before the next fault
			}
			after := disableFailPoint(t, control)
			w.addFaults(after - before)
			w.finish(t)
		})
	}
}

// fastPolling monitors the server at the shortest allowed interval. After a simulated step-down, the server
// pushes no update that it is still primary.
var fastPolling = options.Client().SetServerMonitoringMode(options.ServerMonitoringModePoll).SetHeartbeatInterval(500 * time.Millisecond)

// disableFailPoint turns failCommand off and returns how often it has fired.
func disableFailPoint(t *testing.T, control *mongo.Client) int64 {
	t.Helper()
	var reply struct{ Count int64 }
	off := bson.D{{Key: "configureFailPoint", Value: "failCommand"}, {Key: "mode", Value: "off"}}
	require.NoError(t, control.Database("admin").RunCommand(t.Context(), off).Decode(&reply))
	return reply.Count
}

// TestSmallConnectionPool makes at least 64 goroutines per workload share two connections.
func TestSmallConnectionPool(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true})
	pools, waited := map[string]*mongo.Client{}, map[string]*atomic.Int64{}
	for _, store := range []string{"executions", "relay", "outbox"} {
		waited[store] = &atomic.Int64{}
		pools[store] = cluster.Client(poolOfTwo(waited[store]))
	}
	w := workloadConfig{
		fault: "64 goroutines, two connections", kind: "small-pool", topology: "replica set of one", seed: mongotest.Seed(t),
		committers: 64, workersPerRole: 32, transactions: true,
		checkClient: cluster.Client(), client: func(store string, _ int) *mongo.Client { return pools[store] },
	}.start(t)
	time.Sleep(faultDuration(t))
	for _, r := range w.records {
		r.Injected = waited[r.Store].Load()
	}
	w.finish(t)
}

// poolOfTwo limits the pool to two connections and counts checkouts that took over a millisecond.
func poolOfTwo(waited *atomic.Int64) *options.ClientOptions {
	return options.Client().SetMaxPoolSize(2).SetPoolMonitor(&event.PoolMonitor{Event: func(e *event.PoolEvent) {
		if e.Type == event.ConnectionCheckedOut && e.Duration > time.Millisecond {
			waited.Add(1)
		}
	}})
}
