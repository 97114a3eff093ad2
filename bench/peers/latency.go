package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// Latency is measured from the start of the enqueue call to the start of the handler, so it includes the
// write. The engine is idle before each job.

func localLatency(ctx context.Context, s openPeer, m *meter) error {
	starts := make(chan time.Time, 1)
	stop, err := s.engine.StartWorker(ctx, func() { starts <- time.Now() })
	if err != nil {
		return err
	}
	defer stop()
	return m.measureLatency(ctx, idlePause, s.engine.Enqueue, func() (time.Time, error) {
		select {
		case at := <-starts:
			return at, nil
		case <-ctx.Done():
			return time.Time{}, ctx.Err()
		}
	})
}

// remoteLatency runs the handlers in a child process.
func remoteLatency(ctx context.Context, s openPeer, m *meter) error {
	child, err := startChild(ctx, s)
	if err != nil {
		return err
	}
	return errors.Join(m.measureLatency(ctx, idlePause, s.engine.Enqueue, child.readStartTime), child.stop())
}

// idlePause lets an engine become idle. It exceeds river's default FetchCooldown of 100 ms, within which a job would
// wait for the next poll. The jitter avoids synchronising with poll intervals.
func idlePause() { time.Sleep(110*time.Millisecond + rand.N(20*time.Millisecond)) }

// claimPause is longer than an engine's minimum interval between claims.
func claimPause() { time.Sleep(30 * time.Millisecond) }

func noPause() {}

// endFunc waits for the end of a measured job and returns its time.
type endFunc = func() (time.Time, error)

// now ends a measurement when its call returns.
func now() (time.Time, error) { return time.Now(), nil }

// measureLatency calls write once per job, and records the median time from that call to the time that ended returns.
func (m *meter) measureLatency(ctx context.Context, pause func(), write func(context.Context) error, ended endFunc) error {
	return m.measureDelay(ctx, pause, func(ctx context.Context) (time.Duration, error) {
		begin := time.Now()
		if err := write(ctx); err != nil {
			return 0, err
		}
		at, err := ended()
		return at.Sub(begin), err
	})
}

// measureDelay calls timeJob once per job, and records the median of its results.
func (m *meter) measureDelay(ctx context.Context, pause func(), timeJob func(context.Context) (time.Duration, error)) error {
	took := make([]float64, m.jobs)
	for i := range took {
		pause()
		delay, err := timeJob(ctx)
		if err != nil {
			return err
		}
		if delay < 0 {
			return errors.New("a job began before it was submitted, so an earlier job ran twice")
		}
		took[i] = harness.Micros(delay)
	}
	m.result.Time = harness.Median(took)
	return nil
}

// These environment variables pass the peer's name, database URI and settings to a child process.
const (
	envChild    = "MONGOSTORE_PEERS_CHILD"
	envChildURI = "MONGOSTORE_PEERS_URI"
	envSettings = "MONGOSTORE_PEERS_SETTINGS" // JSON
)

// childProcess is a copy of this program that runs jobs and prints the start time of each.
type childProcess struct {
	cmd *exec.Cmd
	in  io.Closer
	out *bufio.Reader
}

func startChild(ctx context.Context, s openPeer, env ...string) (*childProcess, error) {
	settings, err := json.Marshal(s.settings)
	if err != nil {
		return nil, err
	}
	env = append(env, envChild+"="+s.name, envChildURI+"="+s.uri, envSettings+"="+string(settings))
	cmd, in, out, err := startSelf(ctx, env...)
	if err != nil {
		return nil, err
	}
	c := &childProcess{cmd, in, out}
	_, err = c.readStartTime() // the first line signals readiness
	return c, err
}

func (c *childProcess) readStartTime() (time.Time, error) {
	line, err := c.out.ReadString('\n')
	if err != nil {
		return time.Time{}, fmt.Errorf("read job start time from child process: %w", err)
	}
	at, err := strconv.ParseInt(strings.TrimSpace(line), 10, 64)
	return time.Unix(0, at), err
}

// stop closes the child's standard input and waits for the child to exit.
func (c *childProcess) stop() error {
	_ = c.in.Close()
	return c.cmd.Wait()
}

func runChild(ctx context.Context, name string) error {
	var settings jobs.Settings
	if err := json.Unmarshal([]byte(os.Getenv(envSettings)), &settings); err != nil {
		return fmt.Errorf("%s: %w", envSettings, err)
	}
	engine, err := engineOpeners[name](ctx, os.Getenv(envChildURI), settings)
	if err != nil {
		return err
	}
	defer engine.Close()
	printTime := func() { fmt.Println(time.Now().UnixNano()) }
	stop, err := startChildWorker(ctx, engine, printTime)
	if err != nil {
		return err
	}
	defer stop()
	printTime()
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

func startChildWorker(ctx context.Context, engine jobs.Engine, started func()) (func(), error) {
	if os.Getenv(envChildOutbox) != "" {
		return startOutboxWorker(ctx, engine, started)
	}
	return engine.StartWorker(ctx, started)
}
