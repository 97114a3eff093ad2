package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/flow"
)

// This file measures streams that one process writes and another reads.

const (
	streamItemInterval = time.Second / 50
	// streamCommand is the argument with which this program runs itself as the reading process.
	streamCommand = "stream"
)

// streamItem is about as large as a token of a language model with its metadata.
type streamItem struct {
	Number int
	At     int64 // when it was emitted, in Unix nanoseconds
}

// streamReport is the output of the reading process.
type streamReport struct {
	Items, Commands           int
	MedianDelay, SlowestDelay float64 // in microseconds; the slowest is the 99th percentile
}

func measureStreams(ctx context.Context, t *testbed) (samples, error) {
	runs := t.size(200, 4)
	items := t.size(1_000, 10)
	config := flowConfig{workers: runs, workflow: func(c *flow.Context, run int) error {
		offset := streamItemInterval * time.Duration(run) / time.Duration(runs)
		return flow.Do(c, "emit", func(ctx context.Context) error { return emitSteadily(ctx, items, offset) })
	}}
	got := samples{}
	return got, withFlow(ctx, t.newDatabase(), config, func(f *flowFixture) error {
		err := harness.RunConcurrently(ctx, limitCallers, runs, func(ctx context.Context, _, i int) error {
			return f.start(ctx, strconv.Itoa(i), i, flow.Ticket{})
		})
		if err != nil {
			return err
		}
		var began time.Time
		report, err := readInChild(ctx, f.db.Name(), runs, func() {
			began = time.Now()
			f.commands.Store(0)
			f.launch(ctx)
		})
		got.add("commands", float64(report.Commands+int(f.commands.Load()))/time.Since(began).Seconds())
		got.add("median", report.MedianDelay)
		got.add("slowest", report.SlowestDelay)
		return expectCount("items", report.Items, runs*items, err)
	})
}

// emitSteadily follows a fixed schedule, so that a slow process does not lower the load.
func emitSteadily(ctx context.Context, items int, offset time.Duration) error {
	began := time.Now().Add(offset)
	for i := range items {
		time.Sleep(time.Until(began.Add(time.Duration(i) * streamItemInterval)))
		if err := flow.Emit(ctx, streamItem{i, time.Now().UnixNano()}); err != nil {
			return err
		}
	}
	return nil
}

// readInChild reads the streams of the runs in another process. It calls launch once that process has connected.
func readInChild(ctx context.Context, database string, runs int, launch func()) (report streamReport, err error) {
	self, err := os.Executable()
	if err != nil {
		return report, err
	}
	child := exec.CommandContext(ctx, self, streamCommand, database, strconv.Itoa(runs))
	child.Stderr = os.Stderr
	pipe, err := child.StdoutPipe()
	if err == nil {
		err = child.Start()
	}
	if err != nil {
		return report, err
	}
	output := bufio.NewReader(pipe)
	if _, err = output.ReadString('\n'); err == nil {
		launch()
		err = json.NewDecoder(output).Decode(&report)
	}
	return report, errors.Join(child.Wait(), err)
}

func runStreamChild(ctx context.Context, database, count string) error {
	runs, err := strconv.Atoi(count)
	if err != nil {
		return err
	}
	var commands atomic.Int64
	client, err := connect(&commands)
	if err != nil {
		return err
	}
	defer disconnect(client)
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	if err != nil {
		return err
	}
	engine, err := flow.New(store, flow.Options{})
	if err = errors.Join(err, client.Ping(ctx, nil)); err != nil {
		return err
	}
	fmt.Println("connected")
	delays := make([][]float64, runs)
	errs := make([]error, runs)
	var readers sync.WaitGroup
	for i := range runs {
		readers.Go(func() { delays[i], errs[i] = readDelays(ctx, engine, strconv.Itoa(i)) })
	}
	readers.Wait()
	all := slices.Concat(delays...)
	if err := errors.Join(errs...); err != nil || len(all) == 0 {
		return errors.Join(err, errors.New("the streams are incomplete"))
	}
	slices.Sort(all)
	return json.NewEncoder(os.Stdout).Encode(streamReport{len(all), int(commands.Load()), all[len(all)/2], all[len(all)*99/100]})
}

// readDelays returns the delay of each item in microseconds. It fails unless every item arrives once and in order.
func readDelays(ctx context.Context, engine *flow.Engine, id string) (delays []float64, _ error) {
	for item, err := range engine.Stream(ctx, id, 0) {
		var value streamItem
		if err == nil {
			err = item.Decode(&value)
		}
		if err != nil {
			return nil, err
		}
		if value.Number != len(delays) {
			return nil, fmt.Errorf("run %s: got item %d, want %d", id, value.Number, len(delays))
		}
		delays = append(delays, harness.Micros(time.Since(time.Unix(0, value.At))))
	}
	return delays, nil
}
