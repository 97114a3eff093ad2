package main

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// withPastQueue returns a queue whose clock is three hours behind the command's until drain is called.
func (s *fixture) withPastQueue(t *testing.T, cfg mongostore.Config, queue string) *flowFixture {
	t.Helper()
	f := &flowFixture{fixture: s, clock: mongostoretest.NewClock(time.Now().Add(-3 * time.Hour).Truncate(time.Second))}
	cfg.Clock = f.clock
	step := flow.StepOptions{Backoff: func(int) time.Duration { return 10 * time.Hour }}
	f.engine = storetest.NewEngine(t, s.openStore(t, cfg), flow.Options{Queue: queue, Step: step, LeaseFor: time.Hour})
	f.order = flow.Register(f.engine, "order", f.executeOrder)
	return f
}

// startInPast is start without advancing the clock.
func (s *flowFixture) startInPast(t *testing.T, inputs ...string) {
	t.Helper()
	for _, in := range inputs {
		_, err := s.order.Start(t.Context(), in, in)
		require.NoError(t, err)
	}
	_, err := s.engine.Drain(t.Context())
	require.NoError(t, err)
}

// requireAgreement checks that Engine.Stats, stats, stuck, doctor and the monitor report the same runs of the queue "mail".
func (s *flowFixture) requireAgreement(t *testing.T, blocked, failingSteps, recent []string) {
	t.Helper()
	failing := slices.Concat(blocked, failingSteps)
	want := []int{len(failing) + len(recent), len(failing), len(blocked)}
	stats, err := s.engine.Stats(t.Context())
	require.NoError(t, err)
	require.Equal(t, want, []int{int(stats.Retrying), int(stats.Failing), int(stats.Blocked)})
	counts := s.requireRun(t, "stats -queue mail -json", exitOK).jsonLines(t)[0]
	require.Equal(t, fmt.Sprint(want), fmt.Sprint([]any{counts["retrying"], counts["failing"], counts["blocked"]}))

	listed := map[any][]string{}
	for i, row := range s.requireRun(t, "stuck -queue mail -json", exitOK).jsonLines(t) {
		require.Equal(t, i < len(failing), row["failing"], "failing runs come first")
		listed[row["failing"]] = append(listed[row["failing"]], row["id"].(string))
	}
	require.ElementsMatch(t, failing, listed[true])
	require.ElementsMatch(t, recent, listed[false])

	_, page := s.startMonitor(t).request("?queue=mail&page=stuck", nil)
	for _, id := range failing {
		require.Regexp(t, `[?;]id=`+id+`[&"]`, page)
	}

	for flags, check := range map[string]string{"": "queue-work", "-queue mail": "work"} {
		report := s.doctorReport(t, flags, min(len(failing), exitProblemFound))
		for pattern, ids := range map[string][]string{"blocked by a bug": blocked, "a step that has been": failingSteps, "retrying": recent} {
			m := regexp.MustCompile(`(\d+) runs? \w+ ` + pattern).FindStringSubmatch(report[check+" bad"] + report[check+" note"])
			require.Equal(t, fmt.Sprint(len(ids)), append(m, "0", "0")[1], "%s: %v", pattern, report)
		}
	}
}

func TestToolsAgreeThroughoutAnOutage(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.Standalone(t)).withPastQueue(t, mongostore.Config{}, "mail")
	var isDown, hangs atomic.Bool
	began, release := make(chan struct{}), make(chan struct{})
	ask := flow.Register(s.engine, "ask", func(c *flow.Context, hasBug bool) (int, error) {
		if hasBug && isDown.Load() {
			panic("nil map")
		}
		return 0, flow.Do(c, "model", func(context.Context) error {
			if hangs.CompareAndSwap(true, false) {
				close(began)
				<-release
			}
			if isDown.Load() {
				return errors.New("503 from the model")
			}
			return nil
		})
	})
	start := func(ids ...string) {
		for _, id := range ids {
			_, err := ask.Start(t.Context(), id, id == "bug")
			require.NoError(t, err)
		}
		s.startInPast(t)
	}
	start("healthy")
	s.requireAgreement(t, nil, nil, nil)

	isDown.Store(true)
	start("a", "b", "bug")
	s.drain(t)
	start("new")
	blocked, failing, recent := []string{"bug"}, []string{"a", "b"}, []string{"new"}
	s.requireAgreement(t, blocked, failing, recent)
	s.requireRun(t, "stuck -queue mail", exitOK, "a  retrying at 'step model', 1 attempt in 3h", "not counted as failing:\nnew  retrying")
	require.Regexp(t, "such as a, for 3h.*: 503 from the model", s.doctorReport(t, "", exitProblemFound)["queue-work bad"])
	s.requireRun(t, "show -queue mail a", exitOK, "  started  ", "failed attempts, oldest first\n", "step model  attempt 1\n    503 from")

	hangs.Store(true)
	s.requireRun(t, "retry -queue mail a -yes", exitOK, "1 of 1 run")
	s.clock.Advance(max(time.Since(s.clock.Now()), 0) + time.Second)
	drained := make(chan error, 1)
	go func() { _, err := s.engine.Drain(t.Context()); drained <- err }()
	<-began
	s.requireAgreement(t, blocked, failing, recent)
	s.requireRun(t, "stuck -queue mail -json", exitOK, `"target":"step model","status":"RUNNING","call":"step model","failing":true`)
	s.stdin = s.requireRun(t, "stuck -queue mail -ids", exitOK).out
	for _, line := range []string{"retry -", "resume -", "retry -all"} {
		s.requireRun(t, line+" -queue mail", exitDryRun, "4 runs in database")
	}

	isDown.Store(false)
	// The blocked run needs no retry once its backoff of 2 s has passed by the command's clock.
	require.Regexp(t, "[34] of 4 runs", s.requireRun(t, "retry -queue mail - -yes", exitOK).out)
	close(release)
	require.NoError(t, <-drained)
	s.drain(t)
	s.requireAgreement(t, nil, nil, nil)
}

func TestStuckRunHasAllPendingCallsAsItsTarget(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.Standalone(t)).withPastQueue(t, mongostore.Config{}, "")
	w := flow.Register(s.engine, "ask", func(c *flow.Context, _ int) (int, error) {
		return 0, flow.Parallel(c,
			func(c *flow.Context) error { return flow.Sleep(c, "rest", 24*time.Hour) },
			func(c *flow.Context) error {
				return flow.Do(c, "model", func(context.Context) error { return errors.New("503") })
			})
	})
	_, err := w.Start(t.Context(), "a", 0)
	require.NoError(t, err)
	s.startInPast(t)

	row := s.requireRun(t, "stuck -flow -json", exitOK).jsonLines(t)[0]
	require.Regexp(t, "^sleep .*rest, step .*model$", row["target"])
	require.Regexp(t, "^step .*model$", row["call"])
}

func TestShowPrintsStepsInProgress(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	now := time.Now()
	a := &app{processEnvironment: processEnvironment{stdout: &out, now: func() time.Time { return now }}}
	(&runDetails{InProgress: []attemptRow{{Name: "step ask" + unprintable, Number: 2, At: now.Add(-time.Minute)}}}).print(a)
	require.Regexp(t, `steps in progress\nstep ask\\x1b.*  attempt 2, running for 1m\n`, out.String())
}
