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
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/flow"
)

// This file measures how soon a cancellation ends the steps of a tree of runs in two other processes.

// treeCommand is the argument with which this program runs itself as a worker process.
const treeCommand = "tree"

// A tree has a root, its children, and ten children of each of those. The root's input is its number of children.
const grandchildrenPerChild = 10

func measureCancellation(ctx context.Context, t *testbed) (samples, error) {
	children := t.size(9, 1)
	slowest := time.Duration(0)
	got := samples{"limit": {2_000_000}}
	err := withFleet(ctx, t.newDatabase(), fleetConfig{}, func(f *fleet) error {
		lines := make(chan string, 1000)
		for range 2 {
			stop, err := startTreeWorker(ctx, f.db.Name(), lines)
			if err != nil {
				return err
			}
			defer stop()
		}
		for round := range t.size(10, 1) {
			took, err := cancelTree(ctx, f.members[0], strconv.Itoa(round), children, lines)
			slowest = max(slowest, took)
			if err != nil {
				return err
			}
		}
		return nil
	})
	got.add("slowest", harness.Micros(slowest))
	return got, err
}

// cancelTree returns the time from the call of Cancel until the last step has ended. Each run must compensate once.
func cancelTree(ctx context.Context, m fleetMember, id string, children int, lines <-chan string) (took time.Duration, _ error) {
	runs := 1 + children*(1+grandchildrenPerChild)
	root, err := m.workflow.Start(ctx, id, children)
	var cancelledAt time.Time
	seen := map[string]bool{}
	counts := map[string]int{}
	for err == nil && counts["undone"] < runs {
		var line string
		line, err = receive(ctx, lines)
		if seen[line] {
			return 0, fmt.Errorf("a worker has repeated %q", line)
		}
		event, _, _ := strings.Cut(line, " ")
		seen[line] = true
		counts[event]++
		switch {
		case event == "begun" && counts[event] == runs:
			time.Sleep(rand.N(time.Second)) // so that the rounds meet different phases of the engines' polls
			cancelledAt = time.Now()
			err = m.engine.Cancel(ctx, id)
		case event == "ended":
			took = time.Since(cancelledAt)
		}
	}
	if err != nil {
		return 0, err
	}
	if _, err := root.Result(ctx); !errors.Is(err, flow.ErrCancelled) {
		return 0, errors.Join(err, errors.New("the root was not cancelled"))
	}
	return took, expectCount("ended steps", counts["ended"], runs, nil)
}

// startTreeWorker sends each line that the process prints to lines.
func startTreeWorker(ctx context.Context, database string, lines chan<- string) (stop func(), _ error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	worker := exec.CommandContext(ctx, self, treeCommand, database)
	worker.Stderr = os.Stderr
	var output io.Reader
	if output, err = worker.StdoutPipe(); err == nil {
		err = worker.Start()
	}
	if err != nil {
		return nil, err
	}
	go func() {
		for scanner := bufio.NewScanner(output); scanner.Scan(); {
			lines <- scanner.Text()
		}
	}()
	return func() {
		_ = worker.Process.Kill()
		_ = worker.Wait()
	}, nil
}

// runTreeWorker has the default settings, so one process cannot execute the whole tree.
func runTreeWorker(ctx context.Context, database string) error {
	client, err := connect(new(atomic.Int64))
	if err != nil {
		return err
	}
	defer disconnect(client)
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	if err != nil {
		return err
	}
	engine, err := flow.New(store, flow.Options{})
	if err != nil {
		return err
	}
	var node *flow.Workflow[int, bool]
	node = flow.Register(engine, "job", func(c *flow.Context, children int) (bool, error) {
		err := flow.Parallel(c, workUntilCancelled, func(c *flow.Context) error { return runSubtrees(c, node, children) })
		return true, errors.Join(err, flow.Do(c, "undo", func(context.Context) error { return printEvent("undone", c) }))
	})
	return engine.Run(ctx)
}

func workUntilCancelled(c *flow.Context) error {
	return flow.Do(c, "work", func(ctx context.Context) error {
		err := printEvent("begun", c)
		<-ctx.Done()
		return errors.Join(err, printEvent("ended", c), ctx.Err())
	}, flow.StepOptions{Interruptible: true})
}

func runSubtrees(c *flow.Context, node *flow.Workflow[int, bool], count int) error {
	grandchildren := grandchildrenPerChild
	if strings.Contains(c.RunID(), "/") {
		grandchildren = 0
	}
	_, err := flow.Map(c, "children", make([]int, count), max(count, 1), func(c *flow.Context, i, _ int) (bool, error) {
		child, err := flow.StartChild(c, node, fmt.Sprintf("%s/%d", c.RunID(), i), grandchildren)
		if err != nil {
			return false, err
		}
		return child.Wait(c)
	})
	return err
}

func printEvent(event string, c *flow.Context) error {
	_, err := fmt.Println(event, c.RunID())
	return err
}
