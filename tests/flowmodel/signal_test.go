package flowmodel

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

const (
	defaultSignalScenarios = 4
	signalRunsPerScenario  = 25
	signalRounds           = 12
)

// TestSignalModel sends early, late, repeated, misspelt and malformed signals, cancels runs, and discards signals. After each round, every
// run must have the outcomes that signalOracle predicts, and be blocked exactly if the oracle is. The runs report their outcomes through
// Context.Logger, so a lost or repeated line fails the test too.
func TestSignalModel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	counts := newEventCounts()
	runScenarios(t, defaultSignalScenarios, func(t *testing.T, server *mongotest.Server, seed, index uint64) *signalScenario {
		d := dice{rand.New(rand.NewPCG(seed, index))}
		return &signalScenario{dice: d, t: t, server: server, codec: codecOfScenario(t, index), counts: counts}
	})
	counts.check(t, defaultSignalScenarios, "not blocked",
		"held: unreadable, with a deadline", "held: unreadable, without a deadline", "held: unreadable, before a source that is ready",
		"read: "+string(furtherMemberPayload), "read: "+string(omittedFieldPayload), "ended beside an unreadable signal that is not timely",
		"held: unexpected, instead of timeout", "held: unexpected, instead of cancelled", "ended beside a signal that is not timely",
		"ended beside a listed signal", "ended beside a signal that the function has waited for", "discards that keep a corrected signal",
		"discards refused")
}

type signalScenario struct {
	dice
	t      *testing.T
	server *mongotest.Server
	codec  mongostore.Codec
	counts *eventCounts

	engine *flow.Engine
	clock  mongostoretest.Clock
	log    mongotest.LogBuffer
}

type signalInput struct {
	Program signalProgram
	Period  int
}

func waitForSignals(c *flow.Context, in signalInput) (int, error) {
	c.ExpectSignals(in.Program.Listed...)
	var branches []func(*flow.Context) error
	for i, waits := range in.Program.Branches {
		branches = append(branches, func(c *flow.Context) (cancellation error) {
			for j, w := range waits {
				v, err := w.receive(c, fmt.Sprint(i, ".", j))
				result := fmt.Sprint(v.Number)
				if err != nil {
					result = strings.TrimPrefix(err.Error(), "flow: ")
				}
				c.Logger().Info("wait", "outcome", waitOutcome(in.Period, i, j, result))
				if errors.Is(err, flow.ErrCancelled) {
					cancellation = err
				}
			}
			return cancellation
		})
	}
	if err := flow.Parallel(c, branches...); err != nil || in.Period == 1 {
		return 0, err
	}
	return 0, flow.ContinueAsNew(signalInput{in.Program, 1})
}

func (w signalWait) receive(c *flow.Context, name string) (numberedPayload, error) {
	if !w.UsesSelect {
		return flow.WaitForSignal[numberedPayload](c, w.Signals[0], w.Timeout)
	}
	var sources []flow.Source
	for _, signal := range w.Signals {
		sources = append(sources, flow.OnSignal[numberedPayload](signal))
	}
	winner, err := flow.Select(c, name, w.Timeout, sources...)
	if err != nil {
		return numberedPayload{}, err
	}
	return flow.WaitForSignal[numberedPayload](c, w.Signals[winner], 0)
}

var sentNames = []string{"a", "b", "c", "misspelt"}

func (s *signalScenario) newProgram() (p signalProgram) {
	for _, name := range sentNames {
		if s.chance(25) {
			p.Listed = append(p.Listed, name)
		}
	}
	// The branches share no name, or timing would decide which of them reads a signal.
	for _, choices := range [][][]string{{{"a"}, {"b"}, {"a", "b"}, {"b", "a"}}, {{"c"}}}[:1+s.IntN(2)] {
		var waits []signalWait
		for range 1 + s.IntN(3) {
			names := pick(s.dice, choices...)
			timeout := pick(s.dice, -time.Hour, 0, time.Hour, 2*time.Hour, 3*time.Hour)
			waits = append(waits, signalWait{names, timeout, len(names) > 1 || s.chance(25)})
		}
		p.Branches = append(p.Branches, waits)
	}
	return p
}

func (s *signalScenario) run() {
	newEngine := func(client *mongo.Client, db string) *flow.Engine {
		cfg := mongostore.Config{Database: db, Clock: &s.clock, Codec: s.codec, Logger: slog.New(slog.NewTextHandler(&s.log, nil))}
		return storetest.NewEngine(s.t, storetest.New(s.t, client, cfg), flow.Options{})
	}
	s.engine = newEngine(s.server.IndexedDatabase(s.t, "signal model", func(client *mongo.Client, db string) {
		require.NoError(s.t, newEngine(client, db).Setup(s.t.Context()))
	}))
	w := flow.Register(s.engine, "w", waitForSignals)
	oracles := make([]*signalOracle, signalRunsPerScenario)
	for i := range oracles {
		oracles[i] = newSignalOracle(s.newProgram(), s.counts)
		_, err := w.Start(s.t.Context(), fmt.Sprint(i), signalInput{Program: oracles[i].signalProgram})
		require.NoError(s.t, err)
	}
	for range signalRounds {
		_, err := s.engine.Drain(s.t.Context())
		require.NoError(s.t, err)
		for i, o := range oracles {
			if !o.isFinished {
				o.execute(s.clock.Now())
				s.compare(fmt.Sprint(i), o)
			}
		}
		for range 2 { // no worker runs in between, so some signals are late and some follow a cancellation
			for i, o := range oracles {
				s.operate(fmt.Sprint(i), o)
			}
			s.clock.Advance(pick(s.dice, 30*time.Minute, time.Hour))
		}
	}
	s.counts.count(scenarioEvent)
}

func (s *signalScenario) operate(id string, o *signalOracle) {
	name := pick(s.dice, sentNames...)
	switch n := s.IntN(40); {
	case o.isFinished:
	case n < 18:
		o.sentCount++
		shape := pick(s.dice, validPayload, validPayload, furtherMemberPayload, omittedFieldPayload, wrongTypePayload, renamedFieldPayload)
		o.unread = append(o.unread, oracleSignal{number: o.sentCount, name: name, shape: shape, at: s.clock.Now()})
		payload := fmt.Sprintf(string(shape), o.sentCount)
		require.NoError(s.t, s.engine.Signal(s.t.Context(), id, name, json.RawMessage(payload), ""))
	case n < 30:
		holds := o.holds()
		if len(holds) > 0 && s.chance(50) {
			name = holds[0].signal
		}
		var want error
		if o.discard(name) {
			want = mongostore.ErrConflict
		}
		require.ErrorIs(s.t, s.engine.DiscardSignals(s.t.Context(), id, name), want, "run %s, oracle: %+v", id, o)
	case n == 30 && o.sentUntilCancel < 0:
		o.sentUntilCancel = o.sentCount
		require.NoError(s.t, s.engine.Cancel(s.t.Context(), id))
	}
}

func (s *signalScenario) compare(id string, o *signalOracle) {
	d, err := s.engine.Describe(s.t.Context(), id)
	require.NoError(s.t, err)
	var outcomes []string
	for _, m := range regexp.MustCompile(`msg=wait run=`+id+` outcome=(\S+)`).FindAllStringSubmatch(s.log.String(), -1) {
		outcomes = append(outcomes, m[1])
	}
	details := fmt.Sprintf("run %s is %s: %s\noracle: %+v", id, d.Summary.Status, d.Summary.Outcome, o)
	require.ElementsMatch(s.t, o.outcomes, outcomes, details)
	holds := o.holds()
	require.Equal(s.t, len(holds) > 0, d.Summary.ActivePath == "blocked", details)
	require.Equal(s.t, o.isFinished, !d.Summary.FinishedAt.IsZero(), details)
	require.Equal(s.t, len(o.unread), d.UnreadSignals, details)
	if len(holds) == 0 {
		s.counts.countIf(!o.isFinished, "not blocked")
		return
	}
	isReported := func(h oracleHold) bool {
		if h.isUnreadable {
			return unreadableSignalIn(d.Summary.Outcome) == h.signal
		}
		return strings.Contains(d.Summary.Outcome, fmt.Sprintf("the signal %q %s", h.signal, unexpectedSignalMessage))
	}
	require.True(s.t, slices.ContainsFunc(holds, isReported), details)
	s.counts.count("blocked")
	for _, h := range holds {
		s.counts.count("held: " + h.event)
	}
}
