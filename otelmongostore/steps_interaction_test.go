package otelmongostore_test

import (
	"context"
	"errors"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
)

// inRequest calls fn inside a span, and returns that span.
func (f *fixture) inRequest(t *testing.T, fn func(context.Context) error) trace.SpanContext {
	t.Helper()
	ctx, span := f.TracerProvider.Tracer("test").Start(t.Context(), "request")
	defer span.End()
	require.NoError(t, fn(ctx))
	return span.SpanContext()
}

// requireParents checks the parent of each span with the given name, in the order in which they ended.
func (f *fixture) requireParents(t *testing.T, name string, want ...trace.SpanContext) {
	t.Helper()
	spans := f.spansNamed(name)
	require.Len(t, spans, len(want), name)
	for i, span := range spans {
		require.Equal(t, want[i].WithRemote(true), span.Parent, "%s %d", name, i)
	}
}

func TestAttachedChildrenAndMapItemsJoinTheTraceOfTheRequest(t *testing.T) {
	t.Parallel()
	f, clock := newFixture(t), new(mongostoretest.Clock)
	e := f.newEngine(t, clock)
	child := registerOneStep(e, succeed)
	parent := flow.Register(e, "parent", func(c *flow.Context, _ int) (int, error) {
		_, err := flow.Map(c, "pages", []int{0, 1}, 2, func(c *flow.Context, i, _ int) (int, error) {
			if err := flow.Do(c, "fetch "+strconv.Itoa(i), succeed); err != nil {
				return 0, err
			}
			page, err := flow.StartChild(c, child, "page-"+strconv.Itoa(i), 0, flow.StartOptions{At: clock.Now().Add(time.Hour)})
			if err != nil {
				return 0, err
			}
			return page.Wait(c)
		})
		return 0, err
	})
	request := f.startInSpan(t, parent, "r")
	clock.RunUntilIdle(t, e)
	f.requireParents(t, "step fetch 0", request)
	f.requireParents(t, "step fetch 1", request)
	f.requireParents(t, "step work", request, request)
}

func TestRerunJoinsTheTraceOfItsOwnRequest(t *testing.T) {
	t.Parallel()
	f, clock := newFixture(t), new(mongostoretest.Clock)
	e := f.newEngine(t, clock)
	w := registerOneStep(e, succeed)
	rerun := func(ctx context.Context) error {
		_, err := w.Start(ctx, "r", 0, flow.StartOptions{Rerun: true})
		return err
	}
	first := f.inRequest(t, rerun)
	f.inRequest(t, rerun) // the run is unfinished, so this changes nothing
	drainAfter(t, clock, 0, e)
	second := f.inRequest(t, rerun)
	drainAfter(t, clock, 0, e)
	f.requireParents(t, "step work", first, second)

	require.NoError(t, rerun(t.Context()))
	drainAfter(t, clock, 0, e)
	require.False(t, f.spansNamed("step work")[2].Parent.IsValid(), "a rerun without a span must not join an earlier trace")
}

func TestSignalWithStartJoinsTheTraceOfTheRequestThatStartedTheRun(t *testing.T) {
	t.Parallel()
	f, clock := newFixture(t), new(mongostoretest.Clock)
	e := f.newEngine(t, clock)
	w := flow.Register(e, "debounce", func(c *flow.Context, _ int) (int, error) {
		for {
			if _, err := flow.WaitForSignal[int](c, "changed", time.Minute); err != nil {
				return 0, flow.Do(c, "index", succeed)
			}
		}
	})
	send := func(ctx context.Context) error {
		_, err := w.SignalWithStart(ctx, "r", 0, "changed", 1, "")
		return err
	}
	first := f.inRequest(t, send)
	f.inRequest(t, send)
	clock.RunUntilIdle(t, e)
	afterEnd := f.inRequest(t, send)
	clock.RunUntilIdle(t, e)
	f.requireParents(t, "step index", first, afterEnd)
}

func TestInterruptedAttemptIsNoError(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		stop   func(*flow.Engine) error
		result func(context.Context) error
		isCut  bool
	}{
		"Cancel":    {func(e *flow.Engine) error { return e.Cancel(t.Context(), "r") }, context.Context.Err, true},
		"Terminate": {func(e *flow.Engine) error { return e.Terminate(t.Context(), "r", "") }, context.Context.Err, true},
		"Result":    {func(e *flow.Engine) error { return e.Cancel(t.Context(), "r") }, succeed, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f, clock := newFixture(t), new(mongostoretest.Clock)
			e := f.newEngine(t, clock)
			ask := func(ctx context.Context) error {
				if err := tt.stop(e); err != nil {
					return err
				}
				<-ctx.Done()
				return tt.result(ctx)
			}
			request := f.startInSpan(t, flow.Register(e, "agent", func(c *flow.Context, _ int) (int, error) {
				return 0, flow.Do(c, "ask", ask, flow.StepOptions{Interruptible: true})
			}), "r")
			drainAfter(t, clock, 0, e)
			f.requireParents(t, "step ask", request)
			span := f.spansNamed("step ask")[0]
			attrs := attribute.NewSet(span.Attributes...)
			require.Equal(t, codes.Unset, span.Status.Code)
			require.False(t, attrs.HasValue("error.type"))
			require.Equal(t, tt.isCut, attrs.HasValue("mongostore.flow.interrupted"))
		})
	}
}

func TestOtherEndsOfTheContextFailTheSpan(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	for i, cause := range []error{errors.New("the lease is lost"), flow.ErrCancelled} {
		ctx, cancel := context.WithCancelCause(t.Context())
		cancel(cause)
		func() {
			defer func() { _ = recover() }()
			_ = f.StepInterceptor(ctx, flow.StepInfo{Step: "ask"}, func(ctx context.Context) error {
				if i == 1 {
					panic("a bug")
				}
				return ctx.Err()
			})
		}()
		require.Equal(t, codes.Error, f.spansNamed("step ask")[i].Status.Code, cause)
	}
}
