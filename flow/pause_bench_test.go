package flow_test

import (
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

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// pauseBench is a queue with default settings and a backlog of the workflow "ship". Both of its workflows use the given options.
type pauseBench struct {
	pausable
	b      *testing.B
	client *mongo.Client
	opts   flow.StartOptions
}

func newPauseBench(b *testing.B, client *mongo.Client, db string, backlog int, opts flow.StartOptions) *pauseBench {
	store, err := mongostore.New(client, mongostore.Config{Database: db})
	require.NoError(b, err)
	e, err := flow.New(store, flow.Options{Limits: map[string]flow.Limit{"calls": {Total: flow.Quota{Concurrency: 10}}}})
	require.NoError(b, err)
	require.NoError(b, e.Setup(b.Context()))
	p := &pauseBench{newPausable(e, new(stepJournal)), b, client, opts}
	const starters = 100
	errs := make([]error, backlog)
	mongotest.Concurrently(starters, func(first int) {
		for i := first; i < backlog; i += starters {
			_, errs[i] = p.ship.Start(b.Context(), fmt.Sprint("ship-", i), 0, opts)
		}
	})
	require.NoError(b, errors.Join(errs...))
	return p
}

// measure reports the time that fn takes, and the documents that the server examines meanwhile.
func (p *pauseBench) measure(name string, fn func() error) {
	examined := func() int64 {
		status, err := p.client.Database("admin").RunCommand(p.b.Context(), bson.M{"serverStatus": 1}).Raw()
		require.NoError(p.b, err)
		return status.Lookup("metrics", "queryExecutor", "scannedObjects").AsInt64()
	}
	before := examined()
	began := time.Now()
	require.NoError(p.b, fn())
	p.b.ReportMetric(time.Since(began).Seconds()*1000, name+"-ms")
	p.b.ReportMetric(float64(examined()-before), name+"-docs")
}

func (p *pauseBench) timeOtherRun(i int) time.Duration {
	began := time.Now()
	run, err := p.mail.Start(p.b.Context(), fmt.Sprint("mail-", i), 0, p.opts)
	require.NoError(p.b, err)
	_, err = run.Result(p.b.Context())
	require.NoError(p.b, err)
	return time.Since(began)
}

// BenchmarkPauseWorkflow takes -benchtime 1x, because each iteration stages its own runs. The metric "other-ratio" is the median time of
// a run of another workflow, as a share of that in a queue without a backlog. The two queues take turns.
func BenchmarkPauseWorkflow(b *testing.B) {
	for _, limit := range []string{"", "calls"} {
		for _, backlog := range []int{1000, 10_000, 100_000} {
			b.Run(fmt.Sprintf("limit=%s/runs=%d", limit, backlog), func(b *testing.B) {
				for b.Loop() {
					benchmarkPause(b, backlog, flow.StartOptions{Ticket: flow.Ticket{Limit: limit}})
				}
				b.ReportMetric(0, "ns/op") // it would include the staging
			})
		}
	}
}

func benchmarkPause(b *testing.B, backlog int, opts flow.StartOptions) {
	client := mongotest.Start(b, mongotest.Options{ReplicaSet: true}).Client()
	paused := newPauseBench(b, client, "paused", backlog, opts)
	empty := newPauseBench(b, client, "empty", 0, opts)
	ignoreResult := func(_ any, err error) error { return err }
	paused.measure("pause", func() error { return ignoreResult(paused.PauseWorkflow(b.Context(), "ship", "")) })
	paused.measure("park", func() error { return ignoreResult(paused.Drain(b.Context())) })

	ctx, stop := context.WithCancel(b.Context())
	var engines sync.WaitGroup
	for _, p := range []*pauseBench{paused, empty} {
		engines.Go(func() { assert.NoError(b, p.Run(ctx)) })
	}
	const pairs = 101
	var beside, alone []time.Duration
	for i := range pairs {
		beside = append(beside, paused.timeOtherRun(i))
		alone = append(alone, empty.timeOtherRun(i))
	}
	stop()
	engines.Wait()
	slices.Sort(beside)
	slices.Sort(alone)
	b.ReportMetric(beside[pairs/2].Seconds()/alone[pairs/2].Seconds(), "other-ratio")
	require.Len(b, paused.steps.all(), pairs)

	paused.measure("resume", func() error { return ignoreResult(paused.ResumeWorkflow(b.Context(), "ship")) })
}
