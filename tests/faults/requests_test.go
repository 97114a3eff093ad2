package faults_test

import (
	"context"
	"encoding/json"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// A run evicts a small reply only if it is beyond both of these limits.
const (
	minKeptReplies = 100
	minReplyAge    = time.Minute
)

// TestRequestsSurviveKills sends requests and their duplicates to one run from four processes, which also execute it. It kills and
// pauses them, and loses the server's replies. The run must apply each request once, and every reply must agree with the run's result.
// It is not parallel, for the reason given at TestFlowSurvivesKills.
func TestRequestsSurviveKills(t *testing.T) {
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	server := mongotest.Start(t, mongotest.Options{ReplicaSet: true}).Node(0)
	t.Cleanup(server.Kill) // skips the check for open cursors, which killed workers leave behind
	store := storetest.New(t, server.Client(longSelectionTimeout), mongostore.Config{Database: flowDatabase})
	engine := storetest.NewEngine(t, store, flow.Options{})
	require.NoError(t, engine.Setup(t.Context()))
	run, err := flow.Register[[]string, []string](engine, ledgerID, nil).Start(t.Context(), ledgerID, []string{})
	require.NoError(t, err)
	s := &requestsScenario{t: t, network: newLossyProxy(t, server.Addr(), mongotest.Seed(t), 0)}
	s.fleet = startFlowFleet(t, s.network.proxy.URI(), newFlowJournal(), envRequestsWorker+"=1")

	s.network.start(faultRates{replyCut: 20})
	for round := range requestKeys / requestsPerRound {
		s.runRound(round)
	}
	s.network.stop()
	for key := range requestKeys { // the run still waits, and would apply a key that it has forgotten
		s.ask(askCall{key, 3})
	}
	s.await(s.calls...)

	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	require.NoError(t, engine.Signal(ctx, ledgerID, appendRequest, askCall{Key: -1}, ""))
	entries, err := run.Result(ctx)
	require.NoError(t, err)
	s.fleet.killAll()
	s.check(entries)
}

type requestsScenario struct {
	t           *testing.T
	network     *lossyProxy
	fleet       *flowFleet
	calls       []askCall
	clockOffset time.Duration

	kills, pauses, resentCalls int
}

// runRound sends each new key from two processes at once, while a third repeats keys of the previous round. One fault hits the process
// that handles the held request. Later in the round, a random process is killed.
func (s *requestsScenario) runRound(round int) {
	first := round * requestsPerRound
	for key := first; key < first+requestsPerRound; key++ {
		s.ask(askCall{key, 0})
		s.ask(askCall{key, 1})
		if round > 0 && key%3 == 0 {
			s.ask(askCall{2*first - 1 - key, 2}) // newest first, so that these calls meet the eviction halfway
		}
	}
	if p := mongotest.Receive(s.t, s.fleet.held, "a held request"); round%4 == 0 {
		s.pause(p, first+heldRequestInRound)
	} else {
		s.killAndRestart(p)
	}
	s.await(askCall{first + 2*heldRequestInRound, 0})
	s.killAndRestart(s.fleet.processes[s.network.randIntN(len(s.fleet.processes))])
	s.await(s.calls...)
}

func (s *requestsScenario) callerOf(call askCall) *flowProcess {
	return s.fleet.processes[(call.Key+call.Copy)%len(s.fleet.processes)]
}

func (s *requestsScenario) send(p *flowProcess, command requestsCommand) {
	require.NoError(s.t, json.NewEncoder(p.Stdin).Encode(command))
}

func (s *requestsScenario) ask(call askCall) {
	s.calls = append(s.calls, call)
	s.send(s.callerOf(call), requestsCommand{Ask: &call})
}

func (s *requestsScenario) await(calls ...askCall) {
	for _, call := range calls {
		mongotest.Receive(s.t, s.fleet.journal.firstReturn(call.id()).opened, "the call", call.id().name)
	}
}

// advanceClocks ends the lease, and makes the stored replies old enough for eviction.
func (s *requestsScenario) advanceClocks() {
	s.clockOffset += minReplyAge
	for _, p := range s.fleet.processes {
		s.send(p, requestsCommand{ClockOffset: s.clockOffset})
	}
}

// killAndRestart passes the unfinished calls of p to its successor.
func (s *requestsScenario) killAndRestart(p *flowProcess) {
	s.fleet.kill(p)
	s.fleet.start(p.slot)
	s.kills++
	s.advanceClocks()
	for _, call := range s.calls {
		select {
		case <-s.fleet.journal.firstReturn(call.id()).opened:
		default:
			if caller := s.callerOf(call); caller.slot == p.slot {
				s.send(caller, requestsCommand{Ask: &call})
				s.resentCalls++
			}
		}
	}
}

// pause lasts until another process has answered the held request.
func (s *requestsScenario) pause(p *flowProcess, key int) {
	p.Pause()
	s.advanceClocks()
	call := askCall{key, 0}
	if s.callerOf(call) == p {
		call.Copy++
	}
	s.await(call)
	p.Resume()
	p.release(strconv.Itoa(key))
	s.pauses++
}

// check compares the outcome of every call with the run's result.
func (s *requestsScenario) check(entries []string) {
	t, replies, evicted := s.t, map[string]ledgerReply{}, 0
	for i, entry := range entries {
		key, _, _ := strings.Cut(entry, "/")
		require.Zero(t, replies[key], "key %s was applied again as %s", key, entry)
		replies[key] = ledgerReply{i + 1, entry}
	}
	require.Len(t, replies, requestKeys)
	for _, call := range s.calls {
		want, o := replies[strconv.Itoa(call.Key)], s.outcomeOf(call)
		require.Empty(t, o.Error, "%+v", call)
		if o.HasNoReply {
			require.GreaterOrEqual(t, o.State-want.Position, minKeptReplies, "%+v got ErrNoReply for one of the latest replies", call)
			evicted++
			continue
		}
		require.Equal(t, want, o.Reply, "%+v", call)
		require.GreaterOrEqual(t, o.State, want.Position, "%+v read a state that is older than its reply", call)
	}
	lost := s.network.proxy.Replies().Cut
	t.Logf("%d requests applied once in %d generations; %d calls: %d got the reply, %d ErrNoReply after its eviction",
		len(entries), len(entries)/requestsPerGeneration+1, len(s.calls), len(s.calls)-evicted, evicted)
	t.Logf("%d kills with %d unfinished calls, %d pauses, %d lost replies of the server", s.kills, s.resentCalls, s.pauses, lost)
	require.Positive(t, evicted)
	require.Positive(t, lost)
}

func (s *requestsScenario) outcomeOf(call askCall) (o askOutcome) {
	returned := s.fleet.journal.history(call.id()).returned
	require.Len(s.t, returned, 1)
	for text := range returned {
		require.NoError(s.t, json.Unmarshal([]byte(text), &o))
	}
	return o
}
