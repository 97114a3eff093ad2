package flowmodel

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/leasewatch"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// TestHandoversInModel adds calls of Start and Signal on an engine that is in Run. They hand the run to that engine,
// which may then stall, lose the lease or shut down like any other.
func TestHandoversInModel(t *testing.T) {
	seed := uint64(defaultSeed)
	if os.Getenv(envScenarios) != "" {
		seed = uint64(rand.Uint32())
	}
	seed = mongotest.SeedOr(t, seed)
	server, watch := mongotest.ReplicaSet(t), leasewatch.New()
	for i := range uint64(mongotest.EnvInt(t, envScenarios, 8)) {
		t.Run(strconv.FormatUint(i, 10), func(t *testing.T) { newHandoverScenario(newScenario(t, server, seed, i), watch).run() })
	}
	counts := watch.Counts()
	t.Logf("%+v", counts)
	require.Positive(t, counts.HandedOver, "handovers")
	require.Positive(t, counts.Ended, "commits that end a lease")
}

// handoverScenario watches the commands of one engine, which it also uses as a caller.
type handoverScenario struct {
	*scenario
	process *process
	watch   *leasewatch.Watch
	writes  atomic.Int64
}

func newHandoverScenario(s *scenario, watch *leasewatch.Watch) *handoverScenario {
	h := &handoverScenario{scenario: s, process: s.processes[1], watch: watch}
	gate, watcher := h.process.gate.monitor(), watch.Monitor()
	client := s.server.Client(s.t, options.Client().SetMonitor(&event.CommandMonitor{
		Started: func(ctx context.Context, e *event.CommandStartedEvent) {
			if proxy.IsNotifierCommand(e.Command) { // a stall would wait for the listener's long poll
				return
			}
			gate.Started(ctx, e)
			if watcher.Started(ctx, e); e.CommandName != "find" {
				h.writes.Add(1)
			}
		},
		Succeeded: func(ctx context.Context, e *event.CommandSucceededEvent) {
			watcher.Succeeded(ctx, e)
			gate.Succeeded(ctx, e)
		},
		Failed: func(ctx context.Context, e *event.CommandFailedEvent) { watcher.Failed(ctx, e); gate.Failed(ctx, e) },
	}))
	s.t.Cleanup(h.process.gate.open) // before the client is disconnected
	h.process.client = client
	h.process.restart()
	return h
}

func (h *handoverScenario) run() {
	h.handOver(nowhere, h.startOnEngine) // takes the lease with any seed
	for range operationsPerScenario {
		isStalled := slices.ContainsFunc(h.processes, func(p *process) bool { return p.session != nil })
		if !isStalled && h.mayStall(h.process) && h.chance(40) {
			h.handOver(pick(h.dice, nowhere, inStep, inTransaction), h.signalOrStartOnEngine)
		} else if !h.isIdle && h.chance(65) {
			h.drain()
		}
		h.applyRandomOperation()
	}
	h.finishAllRuns()
	h.checkLedger()
	h.stopIfViolated()
}

// startOnEngine and signalOrStartOnEngine update the journal first, because the run executes before the call returns.
func (h *handoverScenario) startOnEngine() {
	h.starts++
	in := input{Workflow: pick(h.dice, h.program.roots...).index, Name: fmt.Sprint("h", h.starts)}
	h.rootNames[in.Name] = in.Name
	h.journal.logf("%s starts %s with workflow %d", h.process, in.Name, in.Workflow)
	_, err := h.process.workflow.Start(h.ctx, in.Name, in)
	h.requireNoError(err)
}

func (h *handoverScenario) signalOrStartOnEngine() {
	id, pending, ok := h.pickWait()
	if !ok {
		h.startOnEngine()
		return
	}
	now := h.journal.mark()
	sent := &sentSignal{name: signalOf(pending), token: now.position, wait: callID{roundOf(h.runs[id]), pending.Name}}
	sent.isLate = !pending.Until.IsZero() && !now.time.Before(pending.Until)
	h.journal.logf("%s sends %s the signal %s (late: %t)", h.process, h.nameOf(id), sent.name, sent.isLate)
	h.journal.update(h.nameOf(id), func(r *runRecord) { r.signals = append(r.signals, sent) })
	h.requireNoError(h.process.engine.Signal(h.ctx, id, sent.name, sent.token, ""))
}

// handOver makes a call while the engine is running and idle. It returns when the engine has stalled at point or has
// finished its session.
func (h *handoverScenario) handOver(point stallPoint, call func()) {
	p := h.process
	h.drainOn(p, nowhere)
	ctx, cancel := context.WithCancel(h.ctx)
	se := &session{began: h.journal.mark().position, point: point, shutDown: cancel, stalled: make(chan struct{}), ended: make(chan struct{})}
	se.readsAfter.Store(int64(se.began))
	p.session = se
	p.gate.arm(point, pick(h.dice, 0, 0, 1), func() { se.hasStalled.Store(true); close(se.stalled) })
	idle, called := h.watch.NextIdlePoll(), make(chan struct{})
	go func() {
		defer close(se.ended)
		defer cancel()
		se.err = h.runThenDrain(ctx, se, called)
	}()
	mongotest.Receive(h.t, idle)
	call()
	close(called)
	select {
	case <-se.stalled:
		p.gate.awaitSilence()
		h.recordStall(point)
	case <-se.ended:
		h.requireNoError(se.err)
		p.endSession()
		h.refresh()
		h.checkSuspendedRuns()
		h.isIdle = true
	}
}

// runThenDrain runs the engine until it has no work left or its stall has ended. Drain then ends the session as usual.
func (h *handoverScenario) runThenDrain(ctx context.Context, se *session, called <-chan struct{}) error {
	runCtx, stop := context.WithCancel(ctx)
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- h.process.engine.Run(runCtx) }()
	select {
	case <-called:
	case <-ctx.Done():
	}
	for !se.hasStalled.Load() && h.hasWork(ctx) && wait.For(ctx, 2*time.Millisecond) {
	}
	h.process.gate.pass(nowhere)
	stop()
	runErr := <-ended
	_, err := h.process.engine.Drain(ctx)
	return errors.Join(runErr, err)
}

// hasWork reports whether a run is due or leased. A write during the query could hide such a run, and so counts as work.
func (h *handoverScenario) hasWork(ctx context.Context) bool {
	isDue := bson.M{"due_at": bson.M{"$lte": document.Seconds(h.clock.Now())}, "paused_at": nil}
	filter, before := bson.M{"$or": bson.A{isDue, bson.M{"lease.token": bson.M{"$exists": true}}}}, h.writes.Load()
	n, err := h.ledger.Database().Collection("flow_executions").CountDocuments(ctx, filter)
	return err != nil || n > 0 || h.writes.Load() != before
}

func (h *handoverScenario) recordStall(point stallPoint) {
	h.journal.logf("%s stalls %s", h.process, point)
	h.refresh()
	h.stalls++
	h.held = slices.DeleteFunc(h.selectRuns(isUnfinished), func(id string) bool { return h.inspect(id).LeasedUntil.IsZero() })
	for _, id := range h.held {
		h.journal.update(h.nameOf(id), func(r *runRecord) { r.isDisturbed = true })
	}
}
