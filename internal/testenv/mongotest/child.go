package mongotest

import (
	"context"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"os/exec"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// Child is a copy of the test binary, in which TestMain runs a worker. The worker must exit when its standard input ends.
type Child struct {
	Command []string // if set before Start, the command line that executes the test binary

	PID    int
	Stdin  io.WriteCloser
	Exited chan struct{} // closed when the process has exited and its output has been read

	tb        testing.TB
	cmd       *exec.Cmd
	isStopped bool // by Kill or Stop
}

// Start starts the process with additional environment variables. If readOutput is not nil, it runs in a new goroutine.
func (c *Child) Start(tb testing.TB, readOutput func(io.Reader), env ...string) {
	c.tb = tb
	c.cmd = exec.Command(os.Args[0])
	c.Exited = make(chan struct{})
	if c.Command != nil {
		c.cmd = exec.Command(c.Command[0], c.Command[1:]...)
	}
	c.cmd.Env = append(os.Environ(), env...)
	c.cmd.Stderr = os.Stderr
	c.cmd.SysProcAttr = childAttributes
	stdout, err := c.cmd.StdoutPipe()
	require.NoError(tb, err)
	c.Stdin, err = c.cmd.StdinPipe()
	require.NoError(tb, err)
	require.NoError(tb, c.cmd.Start())
	c.PID = c.cmd.Process.Pid
	tb.Cleanup(c.Kill)
	go func() {
		defer close(c.Exited)
		if readOutput != nil {
			readOutput(stdout)
		}
		_ = c.cmd.Wait() // Kill checks the exit status, and Stop returns it
	}()
}

// Pause suspends the process until [Child.Resume]. Both fail the test on Windows.
func (c *Child) Pause() { require.NoError(c.tb, c.cmd.Process.Signal(pauseSignal)) }

// Resume continues a paused process.
func (c *Child) Resume() { require.NoError(c.tb, c.cmd.Process.Signal(resumeSignal)) }

// Kill kills the process and waits for it. It fails the test if the process has ended by itself.
func (c *Child) Kill() {
	if c.isStopped {
		return
	}
	c.isStopped = true
	err := c.cmd.Process.Kill()
	<-c.Exited
	wasKilled := c.cmd.ProcessState.String() == "signal: killed" || runtime.GOOS == "windows" && err == nil
	assert.True(c.tb, wasKilled, "a worker ended by itself: %v", c.cmd.ProcessState)
}

// Stop asks the process to exit, waits for it, and returns its exit code.
func (c *Child) Stop() (exitCode int) {
	_ = c.Stdin.Close() // fails if the process has exited
	Receive(c.tb, c.Exited, "a worker to exit")
	c.isStopped = true
	return c.cmd.ProcessState.ExitCode()
}

// RunAsChild is the main function of a [Child]. It calls run with a context that [Child.Stop] cancels.
func RunAsChild(run func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	go func() { _, _ = io.Copy(io.Discard, os.Stdin); cancel() }()
	if err := run(ctx); err != nil {
		log.Fatal("child process: ", err)
	}
}

// KillPlan describes workers that are killed at random and replaced.
type KillPlan struct {
	Workers, MaxKills  int
	MinPause, MaxPause time.Duration                     // before each kill
	MaxSkew            time.Duration                     // between the clocks of any two workers
	Env                func(skew time.Duration) []string // of a new worker
}

// Run kills workers until isDone, and then stops them. It returns each process's exit time in Unix nanoseconds, by PID.
func (p KillPlan) Run(tb testing.TB, isDone func(context.Context) (bool, error)) (kills int, exitedAt map[int]int64) {
	rnd := rand.New(rand.NewPCG(Seed(tb), 0))
	workers := make([]*Child, p.Workers)
	exitedAt = map[int]int64{}
	between := func(from, to time.Duration) time.Duration { return from + time.Duration(rnd.Int64N(int64(to-from))) }
	start := func(slot int) {
		workers[slot] = new(Child)
		workers[slot].Start(tb, nil, p.Env(between(-p.MaxSkew/2, p.MaxSkew/2))...)
	}
	for slot := range workers {
		start(slot)
	}
	ctx, cancel := context.WithTimeout(tb.Context(), 10*time.Minute)
	defer cancel()
	for {
		done, err := isDone(ctx)
		require.NoError(tb, err)
		if done {
			break
		}
		<-time.After(between(p.MinPause, p.MaxPause))
		if kills < p.MaxKills {
			slot := rnd.IntN(p.Workers)
			workers[slot].Kill()
			exitedAt[workers[slot].PID] = time.Now().UnixNano()
			start(slot)
			kills++
		}
	}
	for _, w := range workers {
		w.Stop()
		exitedAt[w.PID] = time.Now().UnixNano()
	}
	return kills, exitedAt
}
