//go:build !race

// The race detector makes these tests take minutes. make test/large runs them without it.

package flow_test

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// quotedJSON returns JSON text of the given even size, which doubles inside a JSON string.
func quotedJSON(size int) json.RawMessage {
	return json.RawMessage(`"` + strings.Repeat(`\"`, size/2-1) + `"`)
}

func requireSameText(t *testing.T, want, got []byte) {
	t.Helper()
	if string(want) != string(got) { // require.Equal would print megabytes
		t.Fatalf("got %d bytes that begin with %.20q, want %d that begin with %.20q", len(got), got, len(want), want)
	}
}

// longestSignalName has 1,024 bytes, and six times as many in JSON.
var longestSignalName = strings.Repeat("\x01", 1024)

// addUnreadSignals stores signals with the longest names in one commit; sending them would rewrite the run each time.
func addUnreadSignals(f *fixture, e *flow.Engine, id string, count, payloadBytes int) {
	patchSnapshot(f, e, id, func(fields map[string]any) {
		signals := make([]any, count)
		for i := range signals {
			signals[i] = map[string]any{
				"number": i + 1, "name": longestSignalName, "payload": map[string]any{"json": string(quotedJSON(payloadBytes))},
			}
		}
		fields["signals"], fields["last_signal"] = signals, count
	})
}

func TestLargestValuesFitWhateverTheirCharacters(t *testing.T) {
	mongotest.SkipIfShort(t, "stores documents of 15 MiB")
	for name, codec := range map[string]mongostore.Codec{"default Codec": nil, "custom Codec": gobCodec{}} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e, value := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Codec: codec}, flow.Options{}), quotedJSON(4<<20)
				child := flow.Register(e, "child", func(_ *flow.Context, in json.RawMessage) (json.RawMessage, error) { return in, nil })
				run := start(f, flow.Register(e, "job", func(c *flow.Context, in json.RawMessage) (json.RawMessage, error) {
					if len(in) < len(value) {
						return nil, flow.ContinueAsNew(value)
					}
					return flow.RunChild(c, child, "child", in)
				}), "run", quotedJSON(2))
				require.NoError(t, e.Signal(f.ctx(), "run", "unread", quotedJSON(2), ""))
				f.drain(e)

				f.requireStatus(e, "run", "DONE")
				requireSameText(t, value, result(f, run))
				d := f.describe(e, "run")
				require.Equal(t, 1, d.UnreadSignals)
				require.Equal(t, "child child", d.Checkpoints[1].Name)
				var childResult json.RawMessage
				require.NoError(t, d.Checkpoints[1].Decode(&childResult))
				requireSameText(t, value, childResult)
			})
		})
	}
}

func TestLargestResultDisplacesUnreadSignals(t *testing.T) {
	mongotest.SkipIfShort(t, "stores documents of 15 MiB")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, value := f.engine(flow.Options{}), quotedJSON(4<<20)
		run := start(f, flow.Register(e, "job", func(c *flow.Context, in json.RawMessage) (json.RawMessage, error) {
			_, err := flow.Transaction(c, longestSignalName, func(context.Context) (json.RawMessage, error) { return quotedJSON(15 << 20), nil })
			return in, err
		}), "run", value)
		addUnreadSignals(f, e, "run", 1000, 2)
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		requireSameText(t, value, result(f, run))
		require.Zero(t, f.describe(e, "run").UnreadSignals)
	})
}

func TestRunWithLargestInputTakesAllSignalsAndCanBeStopped(t *testing.T) {
	mongotest.SkipIfShort(t, "stores documents of 15 MiB")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, value := f.engine(flow.Options{}), quotedJSON(4<<20)
		var input json.RawMessage
		start(f, flow.Register(e, "job", func(c *flow.Context, in json.RawMessage) (int, error) {
			input = in
			c.ExpectSignals(longestSignalName)
			_, _ = flow.WaitForSignal[int](c, "cancelled", 0)
			return flow.WaitForSignal[int](c, "terminated", 0)
		}), "run", value)
		addUnreadSignals(f, e, "run", 999, 2)
		keys := make([]string, 999)
		for i := range keys {
			keys[i] = fmt.Sprintf("%01024d", i)
		}
		_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), "run",
			map[string]any{"$set": map[string]any{"processed": keys}})
		require.NoError(t, err)

		require.NoError(t, inUserTransaction(f, func(ctx context.Context) error {
			return e.Signal(ctx, "run", longestSignalName, quotedJSON(1<<20-999*2), "last")
		}))
		require.NoError(t, e.Cancel(f.ctx(), "run"))
		f.drain(e)
		f.requireStatus(e, "run", "WAITING")
		require.NoError(t, e.Terminate(f.ctx(), "run", strings.Repeat("\x01", 4096)))

		requireSameText(t, value, input)
		require.Equal(t, 1000, f.describe(e, "run").UnreadSignals)
	})
}

func TestLargestFirstInputFitsBesideTheLargestInputAndResult(t *testing.T) {
	mongotest.SkipIfShort(t, "stores documents of 15 MiB")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, first, second := f.engine(flow.Options{}), quotedJSON(4<<20-2), quotedJSON(4<<20)
		run := start(f, flow.Register(e, "job", func(_ *flow.Context, in json.RawMessage) (json.RawMessage, error) {
			if len(in) == len(first) {
				return nil, flow.ContinueAsNew(second)
			}
			return in, nil
		}), "run", first)
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		requireSameText(t, second, result(f, run))
	})
}

func TestFullRunEvictsItsRepliesAndContinues(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(replyAtLength)
		for i := range 16 {
			r.send(fmt.Sprint(i), 1)
		}
		patchSnapshot(r.fixture, r.e, "r", func(run map[string]any) { run["carried"] = map[string]any{"a": strings.Repeat("x", 29<<19)} })
		r.drain(r.e)

		r.requireStatus(r.e, "r", "WAITING")
		require.ErrorIs(t, r.askAgain("0", nil), flow.ErrNoReply)
	})
}
