package faults_test

import (
	"encoding/json"
	"fmt"
	"io"
	"sync"
	"testing"
	"time"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// flowFleet is the worker processes of a test. Only the test's goroutine starts and signals them.
type flowFleet struct {
	t         *testing.T
	env       []string
	journal   *flowJournal
	processes [4]*flowProcess
	held      chan *flowProcess // receives the process of each run's first held attempt
	heldRuns  sync.Map
	calls     chan flowCall // for any process
}

type flowProcess struct {
	mongotest.Child
	slot int
}

func startFlowFleet(t *testing.T, uri string, journal *flowJournal, env ...string) *flowFleet {
	t.Helper()
	f := &flowFleet{t: t, journal: journal, held: make(chan *flowProcess, 1), calls: make(chan flowCall)}
	f.env = append([]string{envFlowWorkerURI + "=" + uri}, env...)
	for slot := range f.processes {
		f.start(slot)
	}
	return f
}

func (f *flowFleet) start(slot int) {
	p := &flowProcess{slot: slot}
	p.Start(f.t, func(stdout io.Reader) { f.readEvents(p, stdout) }, f.env...)
	f.processes[slot] = p
	go f.forwardCalls(p)
}

func (f *flowFleet) readEvents(p *flowProcess, stdout io.Reader) {
	for events := json.NewDecoder(stdout); events.More(); {
		var e flowEvent
		if err := events.Decode(&e); err != nil {
			f.t.Errorf("reading the events of a worker: %v", err)
			return
		}
		if e.Kind != attemptHeld {
			f.journal.add(e)
		} else if _, isRepeat := f.heldRuns.LoadOrStore(e.Run, true); isRepeat {
			p.release(e.Run)
		} else {
			f.held <- p
		}
	}
}

// release lets the held attempts of a run continue.
func (p *flowProcess) release(run string) {
	fmt.Fprintln(p.Stdin, run) // fails only if the process has been killed
}

func (f *flowFleet) kill(p *flowProcess) {
	killedAt := time.Now()
	p.Kill()
	f.journal.endAttemptsOf(p.PID, killedAt)
	f.processes[p.slot] = nil
}

func (f *flowFleet) killAll() {
	for _, p := range f.processes {
		if p != nil {
			f.kill(p)
		}
	}
}
