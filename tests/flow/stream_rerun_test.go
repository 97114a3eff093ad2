package flow_test

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func registerEcho(e *flow.Engine) *flow.Workflow[[]string, int] {
	return flow.Register(e, "w", func(c *flow.Context, texts []string) (int, error) { return 0, say(c, "s", texts...) })
}

func TestRerunContinuesThePositionsAndHidesEarlierItems(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerEcho(e)
		for _, texts := range [][]string{{}, {"a", "b"}, {}, {"c"}} {
			_, err := w.Start(f.ctx(), "r", texts, flow.StartOptions{Rerun: true})
			require.NoError(t, err)
			f.drain(e)

			require.Equal(t, texts, follow(f, e, "r", 0).rest())
			require.Equal(t, texts, follow(f, e, "r", -5).rest())
			require.Equal(t, texts, textsOf(f, f.describe(e, "r").Items))
		}
		require.Equal(t, []string{"b", "c"}, follow(f, e, "r", 1).rest(), "a reconnecting reader skips nothing")

		require.NoError(t, e.Delete(f.ctx(), "r"))
		require.Zero(t, countStoredCheckpoints(f, "r"))
	})
}

func TestRerunInATransactionKeepsTheLog(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerEcho(e)
		start(f, w, "r", []string{"a", "b"})
		f.drain(e)
		session, err := f.client.StartSession()
		require.NoError(t, err)
		defer session.EndSession(f.ctx())

		_, err = session.WithTransaction(f.ctx(), func(ctx context.Context) (any, error) {
			return w.Start(ctx, "r", []string{"c"}, flow.StartOptions{Rerun: true})
		})
		require.NoError(t, err)
		f.drain(e)

		require.Equal(t, []string{"c"}, follow(f, e, "r", 0).rest())
		require.Equal(t, []string{"b", "c"}, follow(f, e, "r", 1).rest())
	})
}

func TestRerunHidesTheLateItemsOfATerminatedRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, calls := streamingEngine(f, flow.Options{}), 0
		var w *flow.Workflow[int, int]
		w = registerOneStep(e, func(ctx context.Context) error {
			if calls++; calls > 1 {
				return emitAll(ctx, "new")
			}
			f.expectNoError(emitAll(ctx, "old"))
			pollUntil(f, "the item is stored", func() bool { return countChunks(f, "r") == 1 })
			f.expectNoError(e.Terminate(f.ctx(), "r", ""))
			_, err := w.Start(f.ctx(), "r", 0, flow.StartOptions{Rerun: true})
			return errors.Join(err, emitAll(ctx, "late"))
		})
		start(f, w, "r", 0)
		f.drain(e)

		require.Equal(t, []string{"late", "new"}, follow(f, e, "r", 1).rest())
		require.Equal(t, []string{"new"}, follow(f, e, "r", 0).rest())
		require.Equal(t, []string{"new"}, follow(f, e, "r", -5).rest())
		require.Equal(t, []string{"new"}, textsOf(f, f.describe(e, "r").Items))
	})
}
