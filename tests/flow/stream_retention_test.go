package flow_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// registerEndless registers a workflow whose generations each emit their number, and then wait for the signal "go".
func registerEndless(e *flow.Engine) *flow.Workflow[int, int] {
	return flow.Register(e, "endless", func(c *flow.Context, n int) (int, error) {
		if err := errors.Join(say(c, "s", fmt.Sprint(n)), awaitBareSignal(c, "go")); err != nil {
			return 0, err
		}
		return 0, flow.ContinueAsNew(n + 1)
	})
}

func continueEndless(f *fixture, e *flow.Engine, id string) {
	f.t.Helper()
	require.NoError(f.t, e.Signal(f.ctx(), id, "go", nil, ""))
	f.drain(e)
}

func TestLogIsDeletedWithItsRun(t *testing.T) {
	for name, remove := range map[string]func(*fixture, *flow.Engine) error{
		"Delete": func(f *fixture, e *flow.Engine) error { return e.Delete(f.ctx(), "r") },
		"Purge": func(f *fixture, e *flow.Engine) error {
			_, err := e.Store().Purge(f.ctx(), mongostore.PurgeOptions{FinishedBefore: f.clock.Now().Add(time.Second)})
			return err
		},
		"scan after a crash in Delete": func(f *fixture, e *flow.Engine) error {
			err := e.Store().Delete(f.ctx(), "r", f.describe(e, "r").Summary.Version)
			ageBeyondTheMark(f, e)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e := f.engine(flow.Options{Retention: time.Hour})
				start(f, registerEndless(e), "r", 1)
				continueEndless(f, e, "r")
				require.NoError(t, e.Terminate(f.ctx(), "r", ""))
				require.Equal(t, 2, countChunks(f, "r"))

				require.NoError(t, remove(f, e))

				requireRunDeleted(f, e, "r")
			})
		})
	}
}

func TestScanDeletesTheLogOfAnEarlierRunWithTheSameID(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: time.Hour})
		w := registerEndless(e)
		start(f, w, "r", 1)
		f.drain(e)
		require.NoError(t, e.Terminate(f.ctx(), "r", ""))
		require.NoError(t, e.Store().Delete(f.ctx(), "r", f.describe(e, "r").Summary.Version))
		start(f, w, "r", 7)
		f.drain(e)

		ageBeyondTheMark(f, e)

		require.Equal(t, 1, countChunks(f, "r"))
		require.Equal(t, []string{"7"}, follow(f, e, "r", 0).take(1))
	})
}

func TestEndlessRunKeepsOnlyRecentItemsAndItsPositions(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: 150 * time.Minute})
		start(f, registerEndless(e), "r", 1)
		f.drain(e)
		behind := follow(f, f.engine(flow.Options{}), "r", 0)
		behind.take(1)
		for range 6 {
			f.clock.Advance(time.Hour)
			continueEndless(f, e, "r")
		}

		require.Equal(t, 3, countChunks(f, "r"))
		require.Equal(t, []string{"5", "6", "7"}, follow(f, e, "r", 0).take(3))
		require.Equal(t, []string{"5"}, follow(f, e, "r", -5).take(1))
		require.Equal(t, []string{"5"}, follow(f, e, "r", 4).take(1))
		require.ErrorIs(t, follow(f, e, "r", 3).err(), flow.ErrItemsExpired)
		require.ErrorIs(t, behind.err(), flow.ErrItemsExpired)

		f.clock.Advance(fullScanInterval)
		f.drain(e)
		require.Equal(t, 1, countChunks(f, "r"), "the scan trims a log without a writer")
		r := follow(f, e, "r", 7)
		continueEndless(f, e, "r")
		require.Equal(t, []string{"8"}, r.take(1))
		require.EqualValues(t, 8, r.items[0].Position)
	})
}

func TestNegativeRetentionKeepsAllItems(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: -1})
		start(f, registerEndless(e), "r", 1)
		continueEndless(f, e, "r")
		f.clock.Advance(100 * 24 * time.Hour)
		continueEndless(f, e, "r")

		require.Equal(t, []string{"1", "2", "3"}, follow(f, e, "r", 0).take(3))
	})
}

func TestPositionOfADeletedStreamHasExpired(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := flow.Register(e, "w", func(c *flow.Context, n int) (int, error) {
			return 0, errors.Join(say(c, "s", make([]string, n)...), awaitBareSignal(c, "go"))
		})
		start(f, w, "r", 50)
		continueEndless(f, e, "r")
		require.Empty(t, follow(f, e, "r", 50).rest())
		require.NoError(t, e.Delete(f.ctx(), "r"))
		start(f, w, "r", 20)
		continueEndless(f, e, "r")

		require.ErrorIs(t, follow(f, e, "r", 50).err(), flow.ErrItemsExpired, "finished")
		require.NoError(t, e.Delete(f.ctx(), "r"))
		start(f, w, "r", 20)
		require.ErrorIs(t, follow(f, e, "r", 1).err(), flow.ErrItemsExpired, "before the first item")
		f.drain(e)
		require.ErrorIs(t, follow(f, e, "r", 21).err(), flow.ErrItemsExpired, "unfinished")
		require.Len(t, follow(f, e, "r", 0).take(20), 20)
	})
}
