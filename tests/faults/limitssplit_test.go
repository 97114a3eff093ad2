package faults_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/wait"
)

// This file has the part of TestLimitsSurviveKills that uses splitQueue. Its runs go on for as long as those of the first queue.

const (
	// The steps of the first keys have costs. The other keys show an excess of one start, for which a large cost would allow.
	splitKeys, splitKeysWithCosts = 4, 2
	// The starts of dailyKey never expire, so its waiting runs would reveal a lost record after an outage of any length.
	dailyKey, dailyRate = "daily", 3
)

// splitWorkload starts and checks the runs of splitQueue.
type splitWorkload struct {
	queue     *limitsScenario   // has no servers and no fleet
	documents *mongo.Collection // the limits and their records
	isEnding  atomic.Bool
	callers   sync.WaitGroup

	mu                      sync.Mutex      // also guards queue.runs and queue.rnd
	seenHolders, seenStarts map[string]bool // the records that sampleRecords has read
}

func newSplitWorkload(s *limitsScenario, direct, proxied *mongo.Client, isSharded bool) *splitWorkload {
	queue := &limitsScenario{t: s.t, rnd: rand.New(rand.NewPCG(s.rnd.Uint64(), 0)), journal: s.journal, record: s.record}
	queue.openQueue(splitQueue, direct, proxied, isSharded)
	quota := &flow.Quota{Concurrency: 1, Rate: dailyRate, Per: 24 * time.Hour}
	require.NoError(s.t, queue.checker.SetQuota(s.t.Context(), runLimit, dailyKey, quota))
	documents := direct.Database(flowDatabase).Collection("flow_" + splitQueue + "__limits_executions")
	return &splitWorkload{queue: queue, documents: documents, seenHolders: map[string]bool{}, seenStarts: map[string]bool{}}
}

// begin keeps more runs open for each key than it has slots, until end is called or ctx ends.
func (w *splitWorkload) begin(ctx context.Context) {
	for range 2 * dailyRate {
		w.queue.start(ctx, w.plan(dailyKey, false))
	}
	for i := range splitKeys * (splitKeyConcurrency + 1) {
		w.callers.Go(func() {
			for !w.isEnding.Load() && ctx.Err() == nil {
				w.execute(ctx, w.plan(fmt.Sprint("tenant ", i%splitKeys), i%splitKeys < splitKeysWithCosts))
			}
		})
	}
	w.callers.Go(func() {
		for !w.isEnding.Load() && wait.For(ctx, 500*time.Millisecond) {
			w.sampleRecords(ctx)
		}
	})
}

func (w *splitWorkload) plan(key string, hasCosts bool) limitedRun {
	w.mu.Lock()
	defer w.mu.Unlock()
	rnd, n := w.queue.rnd, len(w.queue.runs)
	r := limitedRun{id: fmt.Sprint(splitQueue, n), limitedInput: limitedInput{Queue: splitQueue, Key: key, Asks: 1 + rnd.IntN(3), Works: 1}}
	r.Sleep = time.Duration(100+rnd.IntN(900)) * time.Millisecond
	if hasCosts {
		if r.AskCosts = w.queue.pickCosts(r.Asks, splitAskRate); rnd.IntN(3) == 0 {
			r.AskCosts[rnd.IntN(r.Asks)] = w.queue.pickOversizedCost(splitAskRate)
		}
	}
	if key == dailyKey {
		r.control = terminateRun // by end
	} else if kind := n / 4; n%4 == 0 {
		r.control, r.isWorking, r.isDeleted = []string{cancelRun, terminateRun}[kind%2], kind&2 != 0, kind&4 != 0
	}
	r.IsNeverStopped = r.control == ""
	w.queue.runs = append(w.queue.runs, r)
	return r
}

func (w *splitWorkload) execute(ctx context.Context, r limitedRun) {
	if w.queue.start(ctx, r); r.control == "" {
		w.queue.await(ctx, callID{run: r.id})
		return
	}
	w.queue.await(ctx, callID{r.id, askLimit}) // by then, the run usually has a record
	w.queue.control(ctx, r)
}

// sampleRecords notes the stored records, and reports whether there are some of holders and some of starts.
func (w *splitWorkload) sampleRecords(ctx context.Context) bool {
	var docs []bson.Raw
	if cursor, err := w.documents.Find(ctx, bson.M{"_id": bson.M{"$type": "object"}}); err != nil || cursor.All(ctx, &docs) != nil {
		return false
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	var hasHolders, hasStarts bool
	for _, doc := range docs {
		if !doc.Lookup("_id", "holder_of").IsZero() {
			w.seenHolders[string(doc)], hasHolders = true, true
		} else if !doc.Lookup("_id", "starts_of").IsZero() {
			w.seenStarts[string(doc)], hasStarts = true, true
		}
	}
	return hasHolders && hasStarts
}

// end waits until every quota has been reached, and a ticket above the whole rate has been admitted while small ones keep arriving.
// It then lets the open runs end, and reports whether they have.
func (w *splitWorkload) end(ctx context.Context) bool {
	hasReachedQuotas := w.queue.poll("the split limits' quotas to be reached, also by one ticket", func(context.Context) bool {
		peaks, costs := splitPeaks(w.queue.journal.timedAttemptsIn(splitQueue))
		return costs.largestCost > splitAskRate && !slices.ContainsFunc(peaks, func(q quotaPeak) bool { return q.use < q.quota })
	})
	w.isEnding.Store(true)
	var hasEnded atomic.Bool
	go func() { w.callers.Wait(); hasEnded.Store(true) }()
	if !hasReachedQuotas || !w.queue.poll("the split limits' runs to end", func(context.Context) bool { return hasEnded.Load() }) {
		return false
	}
	for _, r := range w.queue.runs[:2*dailyRate] {
		w.queue.control(ctx, r)
	}
	return true
}

func splitPeaks(attempts []timedAttempt) (_ []quotaPeak, costsPerKey costUsage) {
	byKey, dailyRuns := map[string][]timedAttempt{}, map[string]bool{}
	for _, a := range attempts {
		if byKey[a.Key] = append(byKey[a.Key], a); a.Key == dailyKey {
			dailyRuns[a.Run] = true
		}
	}
	var asksPerKey peak
	for _, ofKey := range byKey {
		u := usageOf(ofKey)
		asksPerKey.add(u.asks)
		costsPerKey.add(u.askCosts)
	}
	u := usageOf(attempts)
	return []quotaPeak{
		{"split: runs at once", runLimit, splitRunConcurrency, u.runs},
		{"split: runs of one key at once", runLimit, splitKeyConcurrency, u.runsPerKey},
		{"split: runs of one key within a day", runLimit, dailyRate, peak{use: len(dailyRuns), times: 1}},
		{"split: steps at once", workLimit, splitWorkConcurrency, u.works},
		{"split: starts of one key within a period", askLimit, splitAskRate, asksPerKey},
	}, costsPerKey
}

func (w *splitWorkload) check(ctx context.Context) {
	t, r, attempts := w.queue.t, w.queue.record, w.queue.journal.timedAttemptsIn(splitQueue)
	peaks, costs := splitPeaks(attempts)
	w.queue.checkQueue(ctx, attempts, peaks)
	w.queue.checkCosts("split: costs of one key within a period", attempts, splitAskRate, costs)
	leaked, err := w.documents.CountDocuments(ctx, bson.M{"_id.holder_of": bson.M{"$exists": true}}) // also those that LimitStats ignores
	require.NoError(t, err)
	r.SplitRuns, r.HolderRecords, r.StartsRecords, r.LeakedRecords = len(w.queue.runs), len(w.seenHolders), len(w.seenStarts), int(leaked)
	assert.Zero(t, r.LeakedRecords, "holder records at the end")
	assert.Positive(t, r.HolderRecords, "holder records")
	assert.Positive(t, r.StartsRecords, "records of starts")
}
