package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"time"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// A worker process is a copy of this program. It connects and prints readyLine, starts its workers after
// reading a byte, prints a handlerRun for each job, and stops when its input is closed.
const (
	envWorker = "MONGOSTORE_PEERS_WORKER" // the name of the engine
	readyLine = "ready\n"
)

// handlerRun is one run of a handler. It uses wall clock times, which are comparable across processes.
type handlerRun struct {
	Job        int
	Start, End time.Time
}

// runWorkerProcess is the main function of a worker process.
func runWorkerProcess(ctx context.Context, engine string) error {
	q, err := openQueue(ctx, engine, os.Getenv(envChildURI))
	if err != nil {
		return err
	}
	defer q.Close()
	fmt.Print(readyLine)
	if _, err := io.ReadFull(os.Stdin, make([]byte, 1)); err != nil {
		return fmt.Errorf("wait for the start signal: %w", err)
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	return q.Work(ctx, sleepAndReport)
}

func sleepAndReport(job jobs.SleepJob) {
	start := time.Now()
	time.Sleep(job.Sleep)
	// Each line is a single write, so concurrent handlers do not interleave. The write fails only if the
	// parent has exited.
	_ = json.NewEncoder(os.Stdout).Encode(handlerRun{job.Index, start, time.Now()})
}

// workerProcess is the parent's handle on a worker process.
type workerProcess struct {
	cmd *exec.Cmd
	in  io.WriteCloser
	out *bufio.Reader
}

// spawnWorkerProcess starts a worker process and waits until it is ready. The process is killed when ctx is
// done.
func spawnWorkerProcess(ctx context.Context, engine, uri string) (*workerProcess, error) {
	cmd, in, out, err := startSelf(ctx, envWorker+"="+engine, envChildURI+"="+uri)
	if err != nil {
		return nil, err
	}
	if line, _ := out.ReadString('\n'); line != readyLine {
		_ = in.Close()
		return nil, errors.Join(errors.New("worker process did not become ready"), cmd.Wait())
	}
	return &workerProcess{cmd, in, out}, nil
}

func (p *workerProcess) start() error {
	_, err := fmt.Fprintln(p.in)
	return err
}

func (p *workerProcess) stop() { _ = p.in.Close() }

// collect calls record for each handler run of the process, until the process exits.
func (p *workerProcess) collect(record func(handlerRun)) error {
	for decoder := json.NewDecoder(p.out); ; {
		var run handlerRun
		if decoder.Decode(&run) != nil {
			p.stop()
			return p.cmd.Wait()
		}
		record(run)
	}
}
