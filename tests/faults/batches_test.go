package faults_test

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// A Store batches calls only while four of their kind are in flight. The workloads reach that with bursts of
// first commits and loads, and count the commands to show that they did.

const (
	burstSize     = 12 // concurrent callers on one Store
	racersInBurst = 6  // these callers race in pairs for one ID; the others have an ID each

	minBatchesSent      = 5
	minBatchRepliesLost = 2
)

// batchCount counts the batched commands of one kind.
type batchCount struct{ sent, repliesLost atomic.Int64 }

// batchCoverage counts the commands that insert or find several executions in one database.
type batchCoverage struct {
	database       string
	minRepliesLost int64 // required for each kind; zero unless a lossy proxy counts them
	inserts, finds batchCount
}

// countFor returns the count that command belongs to, or nil if it is not a batched insert or read.
func (b *batchCoverage) countFor(command bson.Raw) *batchCount {
	if database, _ := command.Lookup("$db").StringValueOK(); database != b.database {
		return nil
	}
	if collection, _ := command.Lookup("insert").StringValueOK(); collection == "executions" && !command.Lookup("documents", "1").IsZero() {
		return &b.inserts
	}
	if collection, _ := command.Lookup("find").StringValueOK(); collection == "executions" && hasDistinctValues(command.Lookup("filter", "_id", "$in")) {
		return &b.finds
	}
	return nil
}

func hasDistinctValues(list bson.RawValue) bool {
	array, _ := list.ArrayOK()
	values, _ := array.Values() // empty unless list is an array
	return slices.ContainsFunc(values, func(v bson.RawValue) bool { return !v.Equal(values[0]) })
}

// monitor returns the options that make a client count the batches it sends.
func (b *batchCoverage) monitor() *options.ClientOptions {
	return options.Client().SetMonitor(&event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		if count := b.countFor(e.Command); count != nil {
			count.sent.Add(1)
		}
	}})
}

func (b *batchCoverage) isReached() bool {
	return min(b.inserts.sent.Load(), b.finds.sent.Load()) >= minBatchesSent &&
		min(b.inserts.repliesLost.Load(), b.finds.repliesLost.Load()) >= b.minRepliesLost
}

// runBursts calls run for burstSize members at once, again and again until ctx ends. Members with the same
// target must race for one execution. On a slow machine, the bursts continue until the counts are reached.
func (b *batchCoverage) runBursts(ctx context.Context, t *testing.T, rnd *rand.Rand, run func(burst, member, target int, rnd *rand.Rand)) {
	deadline := time.Now().Add(retryTimeout)
	for burst := 0; !t.Failed(); burst++ {
		if ctx.Err() == nil {
			deadline = time.Now().Add(retryTimeout)
		} else if b.isReached() || time.Now().After(deadline) {
			return
		}
		var members sync.WaitGroup
		for member := range burstSize {
			target, memberRnd := member, rand.New(rand.NewPCG(rnd.Uint64(), 0))
			if member < racersInBurst {
				target = member % (racersInBurst / 2)
			}
			members.Go(func() { run(burst, member, target, memberRnd) })
		}
		members.Wait()
		select { // leave most of the CPU to the other workers
		case <-time.After(time.Duration(rnd.IntN(300)) * time.Millisecond):
		case <-ctx.Done():
		}
	}
}

// check logs the counts, and fails the test if they are too low.
func (b *batchCoverage) check(t *testing.T) {
	t.Helper()
	t.Logf("batches sent: %d inserts, %d finds", b.inserts.sent.Load(), b.finds.sent.Load())
	if b.minRepliesLost > 0 {
		t.Logf("replies lost to batches: %d inserts, %d finds", b.inserts.repliesLost.Load(), b.finds.repliesLost.Load())
	}
	if !b.isReached() && !t.Failed() { // an earlier failure stops the bursts
		t.Errorf("too few batches: want %d sent and %d replies lost, of both inserts and finds", minBatchesSent, b.minRepliesLost)
	}
}
