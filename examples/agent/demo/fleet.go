package main

import (
	"bufio"
	"cmp"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// fleet keeps cfg.workers copies of the service running. It is safe for concurrent use.
type fleet struct {
	cfg      config
	toolsURL string
	abort    func(error) // called if a process exits unexpectedly or cannot be replaced

	mu       sync.Mutex
	running  map[string]*process  // by name; nil after stop
	killedAt map[string]time.Time // by name; each time precedes the signal
	started  int
}

type process struct {
	cmd      *exec.Cmd
	addr     string
	isKilled atomic.Bool
	done     chan struct{} // closed when the process has exited
}

func (f *fleet) start() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.running = map[string]*process{}
	f.killedAt = map[string]time.Time{}
	for range f.cfg.workers {
		if err := f.startProcess(); err != nil {
			return err
		}
	}
	return nil
}

// startProcess returns once the process listens. Its name is part of its -tools URL, so the tool server knows
// each caller. f.mu must be held.
func (f *fleet) startProcess() error {
	f.started++
	name := strconv.Itoa(f.started)
	cmd := exec.Command(f.cfg.service, "-listen", "127.0.0.1:0", "-database", f.cfg.database, "-tools", f.toolsURL+"/"+name,
		"-lease", f.cfg.lease.String(), "-day", "2s", "-tenant-runs", strconv.Itoa(f.cfg.tenantRuns),
		"-model-calls", strconv.Itoa(f.cfg.model.Concurrency), "-model-tokens", strconv.Itoa(f.cfg.model.Rate),
		"-tenant-tokens", strconv.Itoa(f.cfg.tenantTokens), "-model-per", f.cfg.model.Per.String())
	cmd.Env = append(os.Environ(), "MONGODB_URI="+f.cfg.uri)
	stdout, stdoutErr := cmd.StdoutPipe()
	stderr, stderrErr := cmd.StderrPipe()
	if err := cmp.Or(stdoutErr, stderrErr, cmd.Start()); err != nil {
		return fmt.Errorf("cannot start -service: %w", err)
	}
	p := &process{cmd: cmd, done: make(chan struct{})}
	f.running[name] = p
	release, err := mongod.RunOnExit("/bin/sh", "-c", "kill -9 "+strconv.Itoa(cmd.Process.Pid)) // if the demo is killed
	if err == nil {
		_, err = fmt.Fscanf(stdout, "listening on %s\n", &p.addr)
	}
	go func() {
		defer close(p.done)
		printProblems(stderr)
		_ = cmd.Wait()
		if release != nil {
			release()
		}
		if !p.isKilled.Load() {
			f.abort(fmt.Errorf("worker %s exited unexpectedly: %v", name, cmd.ProcessState))
		}
	}()
	if err != nil {
		return fmt.Errorf("worker %s did not start: %w", name, err)
	}
	return nil
}

// printProblems copies a process's log, except the INFO lines: each kill causes dozens.
func printProblems(log io.Reader) {
	for lines := bufio.NewReader(log); ; {
		line, err := lines.ReadString('\n')
		if !strings.Contains(line, " INFO ") {
			fmt.Fprint(os.Stderr, line)
		}
		if err != nil {
			return
		}
	}
}

func (p *process) kill() {
	p.isKilled.Store(true)
	_ = p.cmd.Process.Kill() // fails only if the process has exited
	<-p.done
}

// replace sends SIGKILL to a process and starts another. It reports false if the process was no longer running.
func (f *fleet) replace(name string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	p := f.running[name]
	if p == nil {
		return false
	}
	delete(f.running, name)
	f.killedAt[name] = time.Now()
	p.kill()
	if err := f.startProcess(); err != nil {
		f.abort(err)
	}
	return true
}

func (f *fleet) killTimes() map[string]time.Time {
	f.mu.Lock()
	defer f.mu.Unlock()
	return maps.Clone(f.killedAt)
}

// randomAddr returns the address of a running process, as a load balancer would, or "" if there is none.
func (f *fleet) randomAddr() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	var addrs []string
	for _, p := range f.running {
		addrs = append(addrs, p.addr)
	}
	if len(addrs) == 0 {
		return ""
	}
	return addrs[rand.IntN(len(addrs))]
}

func (f *fleet) stop() {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, p := range f.running {
		p.kill()
	}
	f.running = nil
}
