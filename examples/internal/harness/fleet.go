package harness

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"sync"
	"time"
)

// envURI passes the connection string to the workers. It may contain a password, and command-line arguments
// are visible to all users.
const envURI = "MONGOSTORE_EXAMPLE_URI"

// Counts is the set of counters that a worker reports. A killed worker's last updates are lost.
type Counts[C any] interface{ Plus(C) C }

// Fleet manages the worker processes. Each worker is a copy of this program, and has a numbered slot.
type Fleet[C Counts[C]] struct {
	uri   string
	args  []string
	slots []*process
	errs  chan error // receives an error if a worker exits unexpectedly

	mu            sync.Mutex
	exitedCounts  C         // sum of the counts of exited workers
	runningCounts map[int]C // latest counts of running workers, by PID
}

type process struct {
	cmd      *exec.Cmd
	stdin    io.Closer     // closing stdin stops the worker
	stopping chan struct{} // closed before the worker is stopped or killed on purpose
	done     chan struct{} // closed when the worker has exited
}

// NewFleet returns a fleet of n workers. Each is started with args, and with its slot as the -worker flag.
func NewFleet[C Counts[C]](n int, uri string, args ...string) *Fleet[C] {
	return &Fleet[C]{uri: uri, args: args, slots: make([]*process, n), errs: make(chan error, 1), runningCounts: map[int]C{}}
}

// Start starts all workers.
func (f *Fleet[C]) Start() error {
	for slot := range f.slots {
		if err := f.start(slot); err != nil {
			return err
		}
	}
	return nil
}

func (f *Fleet[C]) start(slot int) error {
	program, err := os.Executable()
	if err != nil {
		return err
	}
	cmd := exec.Command(program, append(f.args[:len(f.args):len(f.args)], "-worker", strconv.Itoa(slot))...)
	cmd.Env = append(os.Environ(), envURI+"="+f.uri)
	cmd.Stderr = os.Stderr
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("cannot start worker %d: %w", slot, err)
	}
	p := &process{cmd: cmd, stdin: stdin, stopping: make(chan struct{}), done: make(chan struct{})}
	f.slots[slot] = p
	go f.readReports(slot, p, stdout)
	return nil
}

// readReports reads a worker's counts until the worker exits.
func (f *Fleet[C]) readReports(slot int, p *process, reports io.Reader) {
	defer close(p.done)
	pid := p.cmd.Process.Pid
	for in := json.NewDecoder(reports); ; {
		var c C
		if in.Decode(&c) != nil {
			break // EOF, or a report truncated by a kill
		}
		f.mu.Lock()
		f.runningCounts[pid] = c
		f.mu.Unlock()
	}
	err := p.cmd.Wait()
	f.mu.Lock()
	f.exitedCounts = f.exitedCounts.Plus(f.runningCounts[pid])
	delete(f.runningCounts, pid)
	f.mu.Unlock()
	select {
	case <-p.stopping:
	default:
		select {
		case f.errs <- fmt.Errorf("worker %d (pid %d) exited unexpectedly: %w", slot, pid, err):
		default: // an earlier error is already queued
		}
	}
}

// Errors returns a channel that receives an error if a worker exits unexpectedly.
func (f *Fleet[C]) Errors() <-chan error { return f.errs }

// Sleep waits for d. It returns an error early if ctx is done or a worker exits unexpectedly.
func (f *Fleet[C]) Sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case err := <-f.errs:
		return err
	case <-time.After(d):
		return nil
	}
}

// Kill sends SIGKILL to the worker in slot, starts a replacement, and returns the killed worker's PID.
func (f *Fleet[C]) Kill(slot int) (pid int, err error) {
	p := f.slots[slot]
	f.slots[slot] = nil
	close(p.stopping)
	if err := p.cmd.Process.Kill(); err != nil {
		return 0, fmt.Errorf("cannot kill worker %d: %w", slot, err) // the worker had already exited
	}
	<-p.done
	return p.cmd.Process.Pid, f.start(slot)
}

// Pid returns the PID of the worker in slot.
func (f *Fleet[C]) Pid(slot int) int { return f.slots[slot].cmd.Process.Pid }

// Stop stops all workers and waits for them to exit.
func (f *Fleet[C]) Stop() {
	for _, p := range f.slots {
		if p != nil {
			close(p.stopping)
			_ = p.stdin.Close()
		}
	}
	timeout := time.After(5 * time.Second)
	for _, p := range f.slots {
		if p == nil {
			continue
		}
		select {
		case <-p.done:
		case <-timeout:
			_ = p.cmd.Process.Kill()
			<-p.done
		}
	}
	f.slots = nil
}

// Counts returns the sum of the counts that all workers have reported.
func (f *Fleet[C]) Counts() C {
	f.mu.Lock()
	defer f.mu.Unlock()
	sum := f.exitedCounts
	for _, c := range f.runningCounts {
		sum = sum.Plus(c)
	}
	return sum
}
