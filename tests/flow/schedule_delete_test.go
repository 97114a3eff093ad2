package flow_test

import (
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

func TestScheduleThatIsDeletedDuringItsReadStartsNoRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		var isArmed atomic.Bool
		operator := f.engine(flow.Options{})
		client := clientWithCommandHook(f, "find flow_checkpoints", func() {
			if isArmed.Swap(false) {
				assert.NoError(t, errors.Join(operator.Terminate(f.ctx(), "schedule report", ""), operator.Delete(f.ctx(), "schedule report")))
			}
		})
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})
		addSchedule(f, e, &runs, scheduleEvery(time.Minute), scheduledTime)
		f.drain(e)
		f.clock.Advance(time.Minute)
		isArmed.Store(true)
		f.drain(e)
		assert.False(t, isArmed.Load())
		assert.Empty(t, runs.all())
	})
}
