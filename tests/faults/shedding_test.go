package faults_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exemptFromShedding is for the client that controls shedLoad, which could otherwise not turn the rate limiter off.
var exemptFromShedding = options.Client().SetAppName("control")

// shedLoad makes the server reject commands as an overloaded one does, until the returned function is called. MongoDB 8.3 has
// a rate limiter for that. On earlier versions, the proxy rejects the given share of the commands.
func shedLoad(t *testing.T, control *mongo.Client, proxy *mongotest.Proxy, percent int64) (stop func()) {
	t.Helper()
	set := func(name string, value any) error {
		command := bson.D{{Key: "setParameter", Value: 1}, {Key: name, Value: value}}
		return control.Database("admin").RunCommand(t.Context(), command).Err()
	}
	if set("ingressRequestRateLimiterApplicationExemptions", bson.M{"appNames": bson.A{*exemptFromShedding.AppName}}) == nil {
		require.NoError(t, set("ingressRequestAdmissionRatePerSec", 5))
		require.NoError(t, set("ingressRequestAdmissionBurstCapacitySecs", 1.0))
		require.NoError(t, set("ingressRequestRateLimiterEnabled", true))
		return func() { require.NoError(t, set("ingressRequestRateLimiterEnabled", false)) }
	}
	var seen atomic.Int64
	proxy.OnRequest(func(*mongotest.Message) mongotest.Action {
		if seen.Add(37)%100 < percent { // 37 spreads the rejections
			return mongotest.Shed
		}
		return mongotest.Pass
	})
	return func() { proxy.OnRequest(nil) }
}

// sheddingCluster starts a replica set behind a proxy. rejected counts the commands that shedLoad has failed.
func sheddingCluster(t *testing.T) (_ *mongotest.Cluster, _ *mongotest.Proxy, rejected func() int64) {
	t.Helper()
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true})
	proxy := mongotest.NewProxy(t, cluster.Node(0).Addr())
	var byServer atomic.Int64
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if bytes.Contains(m.Reply, []byte("SystemOverloadedError")) {
			byServer.Add(1)
		}
		return mongotest.Pass
	})
	return cluster, proxy, func() int64 { return byServer.Load() + int64(proxy.Requests().Rejected) }
}

func TestWorkloadsUnderLoadShedding(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	cluster, proxy, rejected := sheddingCluster(t)
	config := workloadConfig{
		fault: "load shedding", kind: "server-error", topology: "replica set of one", seed: mongotest.Seed(t), committers: 16,
		workersPerRole: 4, transactions: true, checkClient: cluster.Client(exemptFromShedding),
		client: roundRobin(cluster.Client(mongotest.Through(proxy))),
	}
	w, rnd := config.start(t), config.random(1000)
	for end := time.Now().Add(faultDuration(t)); time.Now().Before(end); {
		randomPause(rnd)
		stop := shedLoad(t, config.checkClient, proxy, 50+25*rnd.Int64N(3))
		randomPause(rnd)
		stop()
	}
	w.addFaults(rejected())
	w.finish(t)
}

// TestFlowRepeatsNoStepUnderLoadShedding rejects most commands for 8 s, while an engine with default settings executes runs.
func TestFlowRepeatsNoStepUnderLoadShedding(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	const runs, steps = 200, 5
	cluster, proxy, rejected := sheddingCluster(t)
	log := slog.New(slog.NewTextHandler(t.Output(), nil))
	store, err := mongostore.New(cluster.Client(mongotest.Through(proxy)), mongostore.Config{Database: "flow", Logger: log})
	require.NoError(t, err)
	e, err := flow.New(store, flow.Options{})
	require.NoError(t, err)
	var calls atomic.Int64
	begun := make(chan struct{})
	step := func(ctx context.Context) error {
		if calls.Add(1) == runs {
			close(begun)
		}
		time.Sleep(50 * time.Millisecond)
		return flow.Emit(ctx, "item")
	}
	w := flow.Register(e, "w", func(c *flow.Context, _ int) (_ int, err error) {
		for i := range steps {
			err = errors.Join(err, flow.Do(c, fmt.Sprint(i), step, flow.StepOptions{MayRepeatAfterCrash: i%2 == 1}))
		}
		return 0, err
	})
	ctx, cancel := context.WithTimeout(t.Context(), 3*mongotest.Timeout)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	require.NoError(t, e.Setup(ctx))
	handles := make([]*flow.Handle[int], runs)
	for i := range handles {
		handles[i], err = w.Start(ctx, fmt.Sprint(i), 0)
		require.NoError(t, err)
	}
	running.Go(func() { assert.NoError(t, e.Run(ctx)) })

	mongotest.Receive(t, begun)
	stop := shedLoad(t, cluster.Client(exemptFromShedding), proxy, 90)
	log.Info("shedding has begun")
	time.Sleep(8 * time.Second)
	stop()
	log.Info("shedding has ended")

	for _, h := range handles {
		_, err := h.Result(ctx)
		require.NoError(t, err)
	}
	t.Logf("%d commands rejected, %d calls of %d steps", rejected(), calls.Load(), runs*steps)
	require.Positive(t, rejected())
	require.EqualValues(t, runs*steps, calls.Load())
}
