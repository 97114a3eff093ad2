package flow_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestSheddingRepeatsNoStep(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, proxy := engineBehindProxy(f, flow.Options{})
		var calls atomic.Int64
		start(f, registerOneStep(e, func(context.Context) error {
			if calls.Add(1) == 1 {
				proxy.OnRequest(mongotest.ShedNext(2, "insert"))
			}
			return nil
		}), "r", 0)
		f.drain(e)
		f.clock.Advance(time.Minute)
		f.drain(e)
		f.requireStatus(e, "r", "DONE")
		require.EqualValues(t, 1, calls.Load())
	})
}

func TestSheddingKeepsReadersOnTheirSharedPoll(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const readers = 5
		e := f.engine(flow.Options{})
		start(f, registerOneStep(e, func(ctx context.Context) error { return emitAll(ctx, "a") }), "r", 0)
		reader, proxy := engineBehindProxy(f, flow.Options{})
		var waits []func() ([]flow.Item, error)
		for range readers {
			waits = append(waits, readInBackground(f.ctx(), reader, "r", 0))
		}
		awaitWaitingReaders(f, reader, readers)

		reads := proxy.Seen("find")
		proxy.OnRequest(mongotest.Always(mongotest.Shed))
		pollUntil(f, "a second poll is rejected", func() bool { return proxy.Requests().Rejected > 2*mongotest.TriesOfShedCommand })
		require.Equal(t, reads, proxy.Seen("find"), "no reader reads on its own")

		proxy.OnRequest(nil)
		f.drain(e)
		for _, wait := range waits {
			items, err := wait()
			require.NoError(t, err)
			require.Equal(t, []string{"s: a"}, keptTexts(f, items))
		}
	})
}
