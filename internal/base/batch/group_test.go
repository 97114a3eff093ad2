package batch

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// echoSender answers each request with itself, once the test has released its command.
type echoSender struct {
	commands chan sentCommand
	probes   chan int
}

type sentCommand struct {
	requests []int
	release  chan struct{}
	ctx      context.Context
}

func (s echoSender) SendOne(ctx context.Context, request int) (int, error) {
	return s.SendBatch(ctx, []int{request}, 0)[0].Value, nil
}

// Probe is answered only if the test takes it from probes.
func (s echoSender) Probe(ctx context.Context, request int) error {
	select {
	case s.probes <- request:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s echoSender) SendBatch(ctx context.Context, requests []int, _ time.Duration) (results []Result[int]) {
	command := sentCommand{requests, make(chan struct{}), ctx}
	s.commands <- command
	<-command.release
	for _, request := range requests {
		results = append(results, Result[int]{Value: request})
	}
	return results
}

type groupFixture struct {
	*Group[int, int]
	echoSender
	t    *testing.T
	next int
}

func newGroupFixture(t *testing.T, maxInFlight int) *groupFixture {
	sender := echoSender{make(chan sentCommand, 1000), make(chan int)}
	return &groupFixture{Group: New(sender, Config{WithTimeout: context.WithCancel, MaxInFlight: maxInFlight}), echoSender: sender, t: t}
}

// call starts n calls, one after another, and returns the commands that are sent as a result.
func (f *groupFixture) call(n int) []sentCommand {
	for range n {
		request := f.next
		f.next++
		go func() {
			if got, err := f.Do(f.t.Context(), request); got != request || err != nil {
				f.t.Errorf("request %d got %d, %v", request, got, err)
			}
		}()
		synctest.Wait()
	}
	return f.answer()
}

// answer releases commands, and returns those that are sent next.
func (f *groupFixture) answer(commands ...sentCommand) (sent []sentCommand) {
	for _, c := range commands {
		close(c.release)
		synctest.Wait()
	}
	for len(f.commands) > 0 {
		sent = append(sent, <-f.commands)
	}
	return sent
}

func sizes(commands []sentCommand) (n []int) {
	for _, c := range commands {
		n = append(n, len(c.requests))
	}
	return n
}

func TestLoneCallerNeverWaits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newGroupFixture(t, 4)
		alone := f.call(10)
		require.Equal(t, []int{1, 1, 1, 1}, sizes(alone))
		shared := f.answer(alone...)
		require.Equal(t, []int{6}, sizes(shared))
		require.Empty(t, f.answer(shared...))
		for range 3 { // the fake clock stands still, so no timer sends these
			sent := f.call(1)
			require.Equal(t, []int{1}, sizes(sent))
			f.answer(sent...)
		}
	})
}

func TestCommandNeedsShareOfLoad(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newGroupFixture(t, 4)
		large := f.answer(f.call(4 + 40)...)
		require.Equal(t, []int{40}, sizes(large))
		require.Empty(t, f.call(10))
		second := f.call(1)
		require.Equal(t, []int{11}, sizes(second))
		require.Empty(t, f.call(1))
		last := f.answer(slices.Concat(large, second)...)
		require.Equal(t, []int{1}, sizes(last), "a queued request is sent when the load has gone")
		f.answer(last...)
	})
}

func TestBatchSizeIsLimited(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newGroupFixture(t, 1)
		sent := f.call(1 + 2*maxBatchSize + 5)
		for _, want := range []int{maxBatchSize, maxBatchSize, 5} {
			sent = f.answer(sent...)
			require.Equal(t, []int{want}, sizes(sent))
		}
		f.answer(sent...)
		require.NoError(t, f.WaitIdle(t.Context()))
	})
}

func TestQueueMovesWhenCommandsStall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newGroupFixture(t, 4)
		stalled := f.call(4 + 2)
		time.Sleep(f.load.minSlotTimeout) // advances the fake clock
		synctest.Wait()
		next := f.answer()
		require.Equal(t, []int{2}, sizes(next))
		f.answer(slices.Concat(stalled, next)...)
	})
}

// startBatch sends one batch with a call for each context, and returns a channel with the calls' errors.
func (f *groupFixture) startBatch(contexts ...context.Context) (sentCommand, <-chan error) {
	blocking, errs := f.call(1), make(chan error, len(contexts))
	for _, ctx := range contexts {
		go func() {
			_, err := f.Do(ctx, 0)
			errs <- err
		}()
	}
	synctest.Wait()
	return f.answer(blocking...)[0], errs
}

func TestBatchEndsAtLatestDeadline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newGroupFixture(t, 1)
		early, cancelEarly := context.WithTimeout(t.Context(), time.Second)
		defer cancelEarly()
		late, cancelLate := context.WithTimeout(t.Context(), time.Minute)
		defer cancelLate()
		sent, _ := f.startBatch(early, late)
		want, _ := late.Deadline()
		got, _ := sent.ctx.Deadline()
		require.Equal(t, want, got)
		f.answer(sent)
	})
}

func TestAbandonedReadIsCancelled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newGroupFixture(t, 1)
		f.cfg.ReadOnly = true
		first, cancelFirst := context.WithCancel(t.Context())
		second, cancelSecond := context.WithCancel(t.Context())
		sent, errs := f.startBatch(first, second)
		cancelFirst()
		require.Equal(t, context.Canceled, <-errs)
		require.NoError(t, sent.ctx.Err())
		cancelSecond()
		require.Equal(t, context.Canceled, <-errs)
		require.Error(t, sent.ctx.Err())
		f.answer(sent)
	})
}

func TestGroupThatPrefersLargeBatchesStartsOnlyFullOnesConcurrently(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newGroupFixture(t, 0)
		f.Group = New(f.echoSender, Config{WithTimeout: context.WithCancel, PrefersLargeBatches: true})
		f.answer(f.call(1)...) // shows that the server is fast
		first := f.call(10)
		require.Equal(t, []int{1}, sizes(first))
		shared := f.answer(first...)
		require.Equal(t, []int{9}, sizes(shared))
		require.Empty(t, f.call(9))
		shared = f.answer(shared...)
		require.Equal(t, []int{9}, sizes(shared))
		full := f.call(maxBatchSize)
		require.Equal(t, []int{maxBatchSize}, sizes(full))
		f.answer(slices.Concat(shared, full)...)
		lone := f.call(1) // the fake clock stands still, so no timer sends it
		require.Equal(t, []int{1}, sizes(lone))
		f.answer(lone...)
	})
}

func TestGroupThatPrefersLargeBatchesLetsAFewCallersOfASlowServerOverlap(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newGroupFixture(t, 0)
		f.Group = New(f.echoSender, Config{WithTimeout: context.WithCancel, PrefersLargeBatches: true})
		answerSlowly := func(commands []sentCommand) []sentCommand {
			time.Sleep(maxFastLatency)
			return f.answer(commands...)
		}
		few := f.call(10)
		require.Equal(t, []int{1, 1, 1, 1}, sizes(few))
		many := answerSlowly(few)
		require.Equal(t, []int{6}, sizes(many))
		require.Empty(t, f.call(3), "after a large batch, one command is sent at a time")
		answerSlowly(answerSlowly(many))
		for range serialCommandCount - 1 {
			answerSlowly(f.call(1))
		}
		few = f.call(3)
		require.Equal(t, []int{1, 1, 1}, sizes(few), "the load is low again")
		f.answer(few...)
	})
}
