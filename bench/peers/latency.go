package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"
)

// The latency of a job goes from the call that writes it to the start of its handler, so the
// write is part of it. Before each job all are idle for a moment.

func localLatency(ctx context.Context, s side, m *meter) error {
	starts := make(chan time.Time, 1)
	w, err := s.engine.work(ctx, func() { starts <- time.Now() })
	if err != nil {
		return err
	}
	defer w.stop()
	return m.latency(ctx, w.begin, func() (time.Time, error) {
		select {
		case at := <-starts:
			return at, nil
		case <-ctx.Done():
			return time.Time{}, ctx.Err()
		}
	})
}

// remoteLatency has another process work.
func remoteLatency(ctx context.Context, s side, m *meter) error {
	child, err := startChild(ctx, s)
	if err != nil {
		return err
	}
	return errors.Join(m.latency(ctx, s.engine.enqueue, child.started), child.end())
}

// latency writes one job after the other, and takes the median.
func (m *meter) latency(ctx context.Context, write func(context.Context) error, started func() (time.Time, error)) error {
	took := make([]time.Duration, m.jobs)
	for i := range took {
		time.Sleep(50*time.Millisecond + rand.N(100*time.Millisecond)) // out of step with all that polls
		begin := time.Now()
		if err := write(ctx); err != nil {
			return err
		}
		at, err := started()
		if err != nil {
			return err
		}
		took[i] = at.Sub(begin)
	}
	slices.Sort(took)
	m.got.Time = micros(took[len(took)/2])
	return nil
}

// The environment of a child: the name of its peer, and the database.
const (
	envChild    = "MONGOSTORE_PEERS_CHILD"
	envChildURI = "MONGOSTORE_PEERS_URI"
)

// child is this program again, as a process that works. It says when each job starts.
type child struct {
	cmd *exec.Cmd
	in  io.Closer
	out *bufio.Reader
}

func startChild(ctx context.Context, s side) (*child, error) {
	cmd, in, out, err := startSelf(ctx, envChild+"="+s.name, envChildURI+"="+s.uri)
	if err != nil {
		return nil, err
	}
	c := &child{cmd, in, out}
	_, err = c.started() // the first line says that it works
	return c, err
}

func (c *child) started() (time.Time, error) {
	line, err := c.out.ReadString('\n')
	if err != nil {
		return time.Time{}, fmt.Errorf("the process that works has ended: %w", err)
	}
	at, err := strconv.ParseInt(strings.TrimSpace(line), 10, 64)
	return time.Unix(0, at), err
}

// end closes the child's input, which ends it.
func (c *child) end() error {
	_ = c.in.Close()
	return c.cmd.Wait()
}

func runChild(ctx context.Context, name string) error {
	engine, err := openers[name](ctx, os.Getenv(envChildURI))
	if err != nil {
		return err
	}
	defer engine.close()
	say := func() { fmt.Println(time.Now().UnixNano()) }
	w, err := engine.work(ctx, say)
	if err != nil {
		return err
	}
	defer w.stop()
	say()
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}
