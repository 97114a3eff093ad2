package flow_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// freezingProcess is an engine that stops in the middle of a step, which other engines cannot tell from a crash.
// Its clock stands still, so it claims no later work, and its lease is too long to be renewed during a test.
type freezingProcess struct {
	*flow.Engine
	f                       *fixture
	frozen, thawed, drained chan struct{}
	thaw                    func() // lets the frozen steps return, and waits for the engine
}

const freezingLease = time.Hour

func newFreezingProcess(f *fixture) *freezingProcess { return newFreezingProcessOn(f, f.client, 64) }

func newFreezingProcessOn(f *fixture, client *mongo.Client, workers int) *freezingProcess {
	return newFreezingProcessWith(f, client, flow.Options{Workers: workers})
}

func newFreezingProcessWith(f *fixture, client *mongo.Client, opts flow.Options) *freezingProcess {
	opts.LeaseFor = freezingLease
	e := f.engineOn(client, mongostore.Config{Clock: mongostoretest.NewClock(f.clock.Now())}, opts)
	p := &freezingProcess{Engine: e, f: f, frozen: make(chan struct{}, 100), thawed: make(chan struct{}), drained: make(chan struct{})}
	p.thaw = sync.OnceFunc(func() { close(p.thawed); <-p.drained })
	return p
}

// freeze is called by a step.
func (p *freezingProcess) freeze() {
	p.frozen <- struct{}{}
	<-p.thawed
}

// drainUntilFrozen waits for that many steps to freeze, and lets their leases expire. It returns false if the
// engine runs out of work first.
func (p *freezingProcess) drainUntilFrozen(steps int) bool {
	ctx, cancel := context.WithCancel(p.f.ctx())
	go func() {
		defer close(p.drained)
		if _, err := p.Drain(ctx); ctx.Err() == nil {
			assert.NoError(p.f.t, err)
		}
	}()
	p.f.t.Cleanup(func() { cancel(); p.thaw() })
	for range steps {
		select {
		case <-p.frozen:
		case <-p.drained:
			return false
		case <-ctx.Done():
			require.FailNow(p.f.t, "too few steps have begun")
		}
	}
	p.f.clock.Advance(freezingLease + time.Second)
	return true
}

func TestCrashesWithProgressNeverDeadLetterARun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		count := 30
		var steps stepJournal
		var want []string
		for crash := 0; crash <= count; crash++ {
			p := newFreezingProcess(f)
			start(f, registerProcedure(p.Engine, "long", func(c *flow.Context) (err error) {
				for i := range count {
					err = errors.Join(err, steps.do(c, fmt.Sprint(i), func() {
						if i == crash {
							p.freeze()
						}
					}))
				}
				return err
			}), "r", 0)
			require.Equal(t, crash < count, p.drainUntilFrozen(1), "process %d: %+v", crash, f.describe(p.Engine, "r").DeadLetter)
			if crash < count {
				want = append(want, fmt.Sprint(crash), fmt.Sprint(crash))
			}
		}

		f.requireStatus(f.engine(flow.Options{}), "r", "DONE")
		require.Equal(t, want, steps.all())
	})
}

// crashUntilDeadLettered starts a run of the workflow "poison", and returns how many processes it crashed.
func crashUntilDeadLettered(f *fixture, id string) (crashes int) {
	for ; crashes < 20; crashes++ {
		p := newFreezingProcess(f)
		start(f, registerProcedure(p.Engine, "poison", func(c *flow.Context) error { return new(stepJournal).do(c, "parse", p.freeze) }), id, 0)
		if !p.drainUntilFrozen(1) {
			break
		}
	}
	return crashes
}

func TestResumeContinuesARunThatTenCrashesDeadLettered(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		require.InDelta(t, 11, crashUntilDeadLettered(f, "r"), 1, "a relay may need two more crashes to find the cause")
		var steps stepJournal
		e := f.engine(flow.Options{})
		registerProcedure(e, "poison", func(c *flow.Context) error { return steps.do(c, "parse") })
		f.clock.RunFor(t, 24*time.Hour, e)
		require.Equal(t, "attempts exhausted", f.describe(e, "r").DeadLetter)
		require.Empty(t, steps.all())

		require.NoError(t, e.Resume(t.Context(), "r"))
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
		require.Empty(t, f.describe(e, "r").DeadLetter)
		require.Equal(t, []string{"parse"}, steps.all())
	})
}

func TestTerminateLetsADeadLetteredRunExpire(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		crashUntilDeadLettered(f, "r")
		e := f.engine(flow.Options{Retention: time.Hour})
		require.NotEmpty(t, f.describe(e, "r").DeadLetter)

		require.NoError(t, e.Terminate(t.Context(), "r", "poison"))

		f.requireStatus(e, "r", "FAILED")
		require.Empty(t, f.describe(e, "r").DeadLetter)
		f.clock.Advance(2 * time.Hour)
		f.drain(e)
		_, err := e.Describe(t.Context(), "r")
		require.ErrorIs(t, err, mongostore.ErrNotFound)
	})
}
