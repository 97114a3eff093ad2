package flowmodel

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const (
	leaseFor  = 5 * time.Minute // never renewed in real time, so only the fake clock and Interrupt end a lease
	retention = time.Hour
)

// process is an engine with its own store and client. The engine, and so its cache, lasts until a shutdown.
type process struct {
	name        string
	scenario    *scenario
	client      *mongo.Client
	gate        *gate
	workers     int // a process that stalls has one, so that the stalled activation is its only one
	stopTimeout time.Duration

	version  int
	store    *mongostore.Store
	engine   *flow.Engine
	workflow *flow.Workflow[input, string]
	session  *session // nil while the engine is idle
}

// session is one call of Engine.Drain.
type session struct {
	began   int // a position in the journal
	beganAt time.Time
	// readsAfter is a position in the journal before which the session has read no checkpoint that it still uses.
	readsAfter            atomic.Int64
	point                 stallPoint
	hasStalled, isCutOff  atomic.Bool
	wasInterrupted        atomic.Bool // another engine may have taken its run over
	shutDown              context.CancelFunc
	stalled, ended        chan struct{}
	err                   error
	attemptsWithAnOutcome []*attempt // guarded by the journal
}

func (s *scenario) newProcess(name string, workers int, stopTimeout time.Duration) *process {
	p := &process{name: name, scenario: s, gate: newGate(), workers: workers, stopTimeout: stopTimeout}
	p.client = s.server.Client(s.t, options.Client().SetMonitor(p.gate.monitor()))
	p.restart()
	s.t.Cleanup(func() {
		if p.session != nil {
			p.session.shutDown()
			p.gate.open()
			<-p.session.ended
		}
		s.requireNoError(p.store.Close(context.Background()))
	})
	return p
}

// restart replaces the idle engine by a new one.
func (p *process) restart() {
	s := p.scenario
	if p.store != nil {
		s.requireNoError(p.store.Close(s.ctx))
	}
	var err error
	p.store, err = mongostore.New(p.client, mongostore.Config{Database: s.db, Clock: s.clock, OpTimeout: mongotest.Timeout, OutcomeTimeout: mongotest.Timeout})
	s.requireNoError(err)
	p.engine, err = flow.New(p.store, flow.Options{
		Workers: p.workers, LeaseFor: leaseFor, Retention: retention, StopTimeout: p.stopTimeout, StuckAfter: -1, Limits: s.program.limits,
	})
	s.requireNoError(err)
	p.workflow = flow.Register(p.engine, "model", p.interpret)
	if s.register != nil {
		s.register(p)
	}
}

func (p *process) String() string { return fmt.Sprintf("engine %s (v%d)", p.name, p.version) }

// drain executes the runs that are due. It returns false if the engine has stalled at point instead of finishing.
func (p *process) drain(point stallPoint, skip int) (finished bool) {
	ctx, cancel := context.WithCancel(p.scenario.ctx)
	se := &session{began: p.scenario.journal.mark().position, point: point, shutDown: cancel, stalled: make(chan struct{}), ended: make(chan struct{})}
	se.readsAfter.Store(int64(se.began))
	p.session, se.beganAt = se, p.scenario.clock.Now()
	p.gate.arm(point, skip, func() { se.hasStalled.Store(true); close(se.stalled) })
	go func() {
		defer close(se.ended)
		defer cancel()
		_, se.err = p.engine.Drain(ctx)
	}()
	select {
	case <-se.stalled:
		p.gate.awaitSilence()
		return false
	case <-se.ended:
		p.scenario.requireNoError(se.err)
		p.endSession()
		return true
	}
}

// release lets a stalled engine continue until it is idle. Its Drain may fail, because timeouts run in real time.
func (p *process) release() {
	se, j := p.session, p.scenario.journal
	if se.point == beforeRead {
		se.readsAfter.Store(int64(j.mark().position))
	}
	j.forgetOutcomes(se)
	p.gate.open()
	if <-se.ended; se.err != nil {
		j.disturbAll()
	}
	p.endSession()
}

// shutDown stops a stalled engine, and starts a new one.
func (p *process) shutDown() {
	p.session.isCutOff.Store(p.stopTimeout < mongotest.Timeout)
	p.session.shutDown()
	p.release()
	p.restart()
}

func (p *process) endSession() {
	p.gate.open()
	p.scenario.journal.endSession(p.session)
	p.session = nil
}
