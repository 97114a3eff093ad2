package flowmodel

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// sagaProcess is an engine that is used until its gate freezes it. A stalled process later finishes its Drain. A killed one stays frozen
// until the scenario has its verdict, because goroutines cannot be killed.
type sagaProcess struct {
	number, version int
	scenario        *actionScenario
	service         *sagaService
	engine          *flow.Engine
	workflow        *flow.Workflow[sagaInput, []string]
	actions         map[string]*flow.Action[actionRequest, int]

	ctx      context.Context
	gate     *gate
	frozen   chan struct{}
	draining sync.WaitGroup
}

func (s *actionScenario) newSagaProcess() *sagaProcess {
	s.processCount++
	ctx, stop := context.WithCancel(s.enginesCtx)
	p := &sagaProcess{number: s.processCount, scenario: s, service: s.service, ctx: ctx, gate: newGate(), frozen: make(chan struct{})}
	client := s.server.Client(s.t, options.Client().SetMonitor(p.gate.monitor()))
	cfg := mongostore.Config{Database: s.db, Clock: s.clock, Codec: s.codec, OpTimeout: mongotest.Timeout, OutcomeTimeout: mongotest.Timeout}
	store, err := mongostore.New(client, cfg)
	s.requireNoError(err)
	s.t.Cleanup(func() {
		stop()
		p.release()
		s.requireNoError(store.Close(context.Background()))
	})
	p.engine, err = flow.New(store, flow.Options{
		Workers: 16, LeaseFor: leaseFor, Retention: 1000 * time.Hour, StopTimeout: time.Millisecond, StuckAfter: -1, Interceptor: p.intercept,
		Step: flow.StepOptions{Backoff: func(int) time.Duration { return retryDelay }},
	})
	s.requireNoError(err)
	p.workflow, p.actions = flow.Register(p.engine, "saga", p.interpret), map[string]*flow.Action[actionRequest, int]{}
	for _, name := range registeredActions {
		do := func(ctx context.Context, in actionRequest) (int, error) {
			c := &serviceCall{actionRequest: in, action: name, checkpoint: "step " + in.Step}
			p.callService(ctx, c, inDo, (*sagaRecord).do)
			return c.result, c.err
		}
		undo := func(ctx context.Context, in actionRequest, result int) error {
			c := &serviceCall{actionRequest: in, action: name, checkpoint: "undo " + in.Step, result: result}
			p.callService(ctx, c, inUndo, (*sagaRecord).undo)
			return c.err
		}
		p.actions[name] = flow.RegisterAction(p.engine, name, do, undo)
	}
	return p
}

func (p *sagaProcess) String() string { return fmt.Sprintf("engine %d (v%d)", p.number, p.version) }

func (p *sagaProcess) intercept(ctx context.Context, info flow.StepInfo, next func(context.Context) error) error {
	p.service.confirmKeep(info.RunID, info.Kept)
	return next(ctx)
}

// callService can freeze before or after the effect. It ignores the end of ctx, as a request in flight does.
func (p *sagaProcess) callService(ctx context.Context, c *serviceCall, point stallPoint, handle func(*sagaRecord, *serviceCall)) {
	c.process, c.key = p, flow.IdempotencyKey(ctx)
	p.service.update(c.Run, func(r *sagaRecord) { r.repairs.usedKeys[c.key] = true }) // a rewind may retire the key during a stall
	p.gate.pass(point)
	defer p.gate.pass(point)
	if p.service.update(c.Run, func(r *sagaRecord) { handle(r, c) }); !c.repeatsAnsweredCall {
		return
	}
	p.service.count("calls repeated after a kill or stall")
	d, err := p.scenario.operator.Describe(p.ctx, c.Run)
	isStored := err == nil && slices.ContainsFunc(d.Checkpoints, func(cp flow.Checkpoint) bool { return cp.Name == c.checkpoint })
	p.service.update(c.Run, func(r *sagaRecord) {
		r.reportIf(err != nil, "Describe failed: %v", err)
		r.reportIf(isStored && !p.wasFrozen(), "%s was called after its checkpoint", c.checkpoint)
	})
}

func (p *sagaProcess) wasFrozen() bool {
	select {
	case <-p.frozen:
		return true
	default:
		return false
	}
}

// drain executes the runs that are due, unless the process freezes at point first.
func (p *sagaProcess) drain(point stallPoint, skip int) {
	p.gate.arm(point, skip, func() { close(p.frozen) })
	ended := make(chan error, 1)
	p.draining.Go(func() {
		_, err := p.engine.Drain(p.ctx)
		ended <- err
	})
	select {
	case <-p.frozen:
		p.gate.awaitSilence()
	case err := <-ended:
		p.gate.open()
		p.scenario.stopAtViolation()
		p.scenario.requireNoError(err)
	}
}

// release lets a frozen process continue until it is idle. Its Drain may fail, because timeouts run in real time.
func (p *sagaProcess) release() {
	p.gate.open()
	p.draining.Wait()
}
