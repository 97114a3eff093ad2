package main

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/flow"
)

const (
	maxUsers     = 100 // runs in progress at once; each holds two connections
	pollInterval = 50 * time.Millisecond
	stallTimeout = time.Minute // without a finished run
)

// driver plays the users of the service.
type driver struct {
	cfg      config
	tools    *toolServer
	engine   *flow.Engine
	out      *harness.Screen
	finished atomic.Int64
}

// finalState is the input of the checks. A result is the text of the error if the run has failed or stalled.
type finalState struct {
	results  []string          // of the runs, in order
	streams  []stream          // of the runs, in order
	digests  map[string]string // the results of the nightly runs, by input
	calls    []call
	killedAt map[string]time.Time // by process
	lease    time.Duration
}

func (d *driver) run(ctx context.Context) *finalState {
	ctx, cancel := context.WithCancel(ctx)
	var progress, users sync.WaitGroup
	defer progress.Wait()
	defer cancel()
	progress.Go(func() { d.showProgressUntilStalled(ctx); cancel() })
	progress.Go(func() { d.watchModelQueue(ctx) })
	state := &finalState{results: make([]string, d.cfg.runs), streams: make([]stream, d.cfg.runs), digests: map[string]string{}}
	for user := range min(maxUsers, d.cfg.runs) {
		users.Go(func() {
			for i := user; i < d.cfg.runs; i += maxUsers {
				var reader sync.WaitGroup
				reader.Go(func() { state.streams[i] = d.follow(ctx, planRun(i).id) })
				state.results[i] = d.ask(ctx, planRun(i))
				reader.Wait()
				d.finished.Add(1)
			}
		})
	}
	users.Wait()
	d.awaitDigests(ctx, state)
	// The nightly job goes on, so ignore the runs that it has begun since.
	state.calls = slices.DeleteFunc(d.tools.log(), func(c call) bool { return c.tool == digestTool && state.digests[c.in] == "" })
	state.killedAt = d.tools.fleet.killTimes()
	state.lease = d.cfg.lease
	return state
}

// watchModelQueue notes which steps still wait for the model. Such a step begins after the query that lists it was sent.
func (d *driver) watchModelQueue(ctx context.Context) {
	byRun := map[string]effect{}
	for i := range d.cfg.runs {
		maps.Copy(byRun, planRun(i).modelCalls())
	}
	for ; ctx.Err() == nil; harness.Sleep(ctx, pollInterval) {
		sent := time.Now()
		page, err := d.engine.Store().List(ctx, mongostore.ListOptions{Statuses: []string{"WAITING"}, Limit: 3 * maxUsers})
		if err != nil {
			if ctx.Err() == nil {
				d.tools.fleet.abort(fmt.Errorf("cannot list the waiting runs: %w", err))
			}
			return
		}
		for _, run := range page.Items {
			if strings.HasPrefix(run.ActivePath, "limit model") {
				d.tools.noteQueued(byRun[run.ID], sent)
			}
		}
	}
}

func (d *driver) showProgressUntilStalled(ctx context.Context) {
	last := int64(0)
	lastChange := time.Now()
	for ctx.Err() == nil && time.Since(lastChange) < stallTimeout+2*stepsPerRun*d.cfg.toolTime {
		if n := d.finished.Load(); n != last {
			last = n
			lastChange = time.Now()
		}
		calls := d.tools.log()
		d.out.Progress("%d of %d runs finished · %d tool calls · %s", last, d.cfg.runs, len(calls), pluralize(countKills(calls), "kill"))
		harness.Sleep(ctx, 4*pollInterval)
	}
}

// ask starts a run, decides on its draft, and returns its result.
func (d *driver) ask(ctx context.Context, p plan) string {
	ctx, cancel := context.WithCancel(ctx)
	var reviewer sync.WaitGroup
	defer reviewer.Wait()
	defer cancel()
	reviewer.Go(func() {
		d.awaitCall(ctx, func(c call) bool { return c.effect == p.draft })
		for range 2 { // as after a double click
			d.put(ctx, "/runs/"+p.id+"/"+p.decision)
		}
	})
	return d.put(ctx, fmt.Sprintf("/runs/%s?question=%s&tenant=%s&paying=%t", p.id, url.QueryEscape(p.question), p.tenant, p.isPaying))
}

// awaitDigests waits for the first nightly run, and then for the results of all that have called their tool.
func (d *driver) awaitDigests(ctx context.Context, state *finalState) {
	d.awaitCall(ctx, func(c call) bool { return c.tool == digestTool })
	digest := flow.Register[time.Time, string](d.engine, "digest", nil)
	for _, c := range d.tools.log() {
		if c.tool == digestTool {
			result, err := digest.Handle("nightly@" + c.in).Result(ctx)
			if err != nil {
				result = err.Error()
			}
			state.digests[c.in] = result
		}
	}
}

func (d *driver) awaitCall(ctx context.Context, matches func(call) bool) {
	for ctx.Err() == nil && !d.tools.wasCalled(matches) {
		harness.Sleep(ctx, pollInterval)
	}
}

// put repeats a request until a process answers it, and returns the answer.
func (d *driver) put(ctx context.Context, path string) string {
	for ctx.Err() == nil {
		addr := d.tools.fleet.randomAddr()
		if addr == "" {
			break
		}
		if answer, err := tryPut(ctx, "http://"+addr+path); err == nil {
			return answer
		}
		harness.Sleep(ctx, pollInterval)
	}
	return "no answer"
}

func tryPut(ctx context.Context, url string) (string, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPut, url, nil)
	if err != nil {
		return "", err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return "", err
	}
	defer func() { _ = resp.Body.Close() }()
	body, err := io.ReadAll(resp.Body)
	answer := strings.TrimSpace(string(body))
	if resp.StatusCode != http.StatusOK {
		answer = fmt.Sprintf("%s: %s", resp.Status, answer)
	}
	return answer, err
}
