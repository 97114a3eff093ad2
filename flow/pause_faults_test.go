package flow_test

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// cutFromWrite lets the nth write reach the server only if isApplied, and cuts its reply and all later commands.
func cutFromWrite(proxy *mongotest.Proxy, n int64, isApplied bool) (hasCrashed func() bool) {
	var writes atomic.Int64
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		isWrite := m.Command == "update" || m.Command == "findAndModify"
		if writes.Load() >= n || isWrite && writes.Add(1) == n && !isApplied {
			return mongotest.Cut
		}
		return mongotest.Pass
	})
	proxy.OnReply(func(*mongotest.Message) mongotest.Action {
		if writes.Load() >= n {
			return mongotest.Cut
		}
		return mongotest.Pass
	})
	return func() bool { return writes.Load() >= n }
}

// After a crash at any write, the list of pauses tells the truth, and repeating the call finishes the work.
func TestPauseWorkflow_CrashAtEachWrite(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	const writes = 5 // the pause; then the mark, the fence, the unparking and the removal
	for n := range int64(writes + 1) {
		for _, isApplied := range []bool{false, true} {
			t.Run(fmt.Sprint("write ", n+1, ", applied ", isApplied), func(t *testing.T) {
				onAnyServer(t, func(t *testing.T, f *fixture) {
					assert.Equal(t, n < writes, pauseAndResumeWithCrash(f, n+1, isApplied))
				})
			})
		}
	}
}

func pauseAndResumeWithCrash(f *fixture, write int64, isApplied bool) (hasCrashed bool) {
	t := f.t
	steps := new(stepJournal)
	worker := func() pausable { return newPausable(f.engine(flow.Options{}), steps) }
	web := worker()
	operator, proxy := engineBehindProxy(f, flow.Options{})
	crashed := cutFromWrite(proxy, write, isApplied)
	start(f, web.ship, "parked", 0)

	_, err := operator.PauseWorkflow(t.Context(), "ship", "")
	require.Equal(t, crashed(), err != nil, "%v", err)
	isNew, err := web.PauseWorkflow(f.ctx(), "ship", "")
	require.NoError(t, err)
	require.Equal(t, crashed() && !isApplied, isNew)
	f.drain(worker().Engine)
	require.Empty(t, steps.all())
	start(f, web.ship, "due", 0)

	_, err = operator.ResumeWorkflow(t.Context(), "ship")
	require.Equal(t, crashed(), err != nil, "%v", err)
	f.drain(worker().Engine)
	switch pauses := f.pauses(web.Engine); {
	case len(pauses) == 0:
		require.Len(t, steps.all(), 2)
	case !pauses[0].IsEnding:
		require.Empty(t, steps.all())
	}

	_, err = web.ResumeWorkflow(f.ctx(), "ship")
	require.NoError(t, err)
	f.drain(worker().Engine)
	require.ElementsMatch(t, []string{"parked", "due"}, steps.all())
	require.Empty(t, f.pauses(web.Engine))
	return crashed()
}

// An engine confirms the pause, and its write that parks the run arrives only after a whole resume.
func TestPauseWorkflow_LateParkingStrandsNoRun(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		steps := new(stepJournal)
		operator := newPausable(f.engine(flow.Options{}), steps)
		slow, proxy := engineBehindProxy(f, flow.Options{})
		newPausable(slow, steps)
		f.pauseWorkflow(slow, "ship")
		start(f, operator.ship, "run", 0)
		var resumes atomic.Int64
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			isParking := !m.Request.Lookup("updates", "0", "q", "due_at", "$in").IsZero()
			if isParking && resumes.Add(1) == 1 {
				_, err := operator.ResumeWorkflow(t.Context(), "ship")
				f.expectNoError(err)
			}
			return mongotest.Pass
		})

		f.drain(slow)
		f.drain(operator.Engine)

		require.Positive(t, resumes.Load())
		assert.Equal(t, []string{"run"}, steps.all())
	})
}

// A slow resume must not remove the pause that a second operator has begun meanwhile.
func TestPauseWorkflow_PauseDuringAResumeStays(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		p := newPausable(f.engine(flow.Options{}), new(stepJournal))
		first, proxy := engineBehindProxy(f, flow.Options{})
		f.pauseWorkflow(p.Engine, "ship")
		start(f, p.ship, "run", 0)
		f.drain(p.Engine)
		var once sync.Once
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" {
				once.Do(func() {
					_, err := p.PauseWorkflow(t.Context(), "ship", "down again")
					f.expectNoError(err)
				})
			}
			return mongotest.Pass
		})

		f.resumeWorkflow(first, "ship")
		f.drain(p.Engine)

		assert.Empty(t, p.steps.all())
		assert.Equal(t, []flow.Pause{{Name: "ship", Reason: "down again", Since: f.clock.Now()}}, f.pauses(first))
		f.resumeWorkflow(first, "ship")
		f.drain(p.Engine)
		assert.Equal(t, []string{"run"}, p.steps.all())
	})
}

func TestPauseWorkflow_OperatorsAtOnce(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const operators, rounds = 4, 10
		p := newPausable(f.engine(flow.Options{}), new(stepJournal))
		var began atomic.Int64
		mongotest.Concurrently(operators, func(int) {
			isNew, err := p.PauseWorkflow(t.Context(), "ship", "")
			f.expectNoError(err)
			if isNew {
				began.Add(1)
			}
		})
		require.EqualValues(t, 1, began.Load())

		stop := f.run(p.Engine)
		others := []*flow.Engine{p.Engine, f.engine(flow.Options{})}
		mongotest.Concurrently(operators, func(i int) {
			for round := range rounds {
				_, startErr := p.ship.Start(t.Context(), fmt.Sprint(i, "-", round), 0)
				_, pauseErr := others[i%2].PauseWorkflow(t.Context(), "ship", "")
				_, resumeErr := others[i%2].ResumeWorkflow(t.Context(), "ship")
				f.expectNoError(errors.Join(startErr, pauseErr, resumeErr))
			}
		})
		stop()
		require.Empty(t, f.pauses(p.Engine))
		f.drain(p.Engine)
		assert.Len(t, p.steps.all(), operators*rounds)
	})
}
