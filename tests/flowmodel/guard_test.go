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
	"sync/atomic"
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
	guardedRunsPerScenario = 25
	guardRounds            = 12
)

// TestStrictGuardModel sends early, late, repeated, misspelt and malformed signals to guarded runs, cancels runs, and discards signals.
// After each round, every run must have the outcomes that guardOracle predicts, and be blocked exactly if the oracle is. The runs report
// their outcomes through Context.Logger, so a lost or repeated line fails the test too.
func TestStrictGuardModel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	var blocked, notBlocked atomic.Int64
	runScenarios(t, 4, func(t *testing.T, server *mongotest.Server, seed, index uint64) *guardScenario {
		return &guardScenario{t: t, server: server, random: rand.New(rand.NewPCG(seed, index)), blocked: &blocked, notBlocked: &notBlocked}
	})
	t.Logf("%d checks of a blocked run, and %d of another unfinished run", blocked.Load(), notBlocked.Load())
	require.Positive(t, blocked.Load())
	require.Positive(t, notBlocked.Load())
}

type guardScenario struct {
	t                   *testing.T
	server              *mongotest.Server
	random              *rand.Rand
	blocked, notBlocked *atomic.Int64

	engine *flow.Engine
	clock  mongostoretest.Clock
	log    mongotest.LogBuffer
}

type guardInput struct {
	Program guardProgram
	Period  int
}

type numberedPayload struct{ Number int }

func guardedWorkflow(c *flow.Context, in guardInput) (int, error) {
	c.GuardSignals(in.Program.Except...)
	var branches []func(*flow.Context) error
	for i, waits := range in.Program.Branches {
		branches = append(branches, func(c *flow.Context) (cancellation error) {
			for j, w := range waits {
				v, err := w.receive(c, fmt.Sprint(i, ".", j))
				result := fmt.Sprint(v.Number)
				if err != nil {
					result = strings.TrimPrefix(err.Error(), "flow: ")
				}
				c.Logger().Info("wait", "outcome", guardOutcome(in.Period, i, j, result))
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
	return 0, flow.ContinueAsNew(guardInput{in.Program, 1})
}

func (w guardWait) receive(c *flow.Context, name string) (numberedPayload, error) {
	if !w.UsesSelect {
		return flow.WaitForSignal[numberedPayload](c, w.Signal, w.Timeout)
	}
	if _, err := flow.Select(c, name, w.Timeout, flow.OnSignal[numberedPayload](w.Signal)); err != nil {
		return numberedPayload{}, err
	}
	return flow.WaitForSignal[numberedPayload](c, w.Signal, 0)
}

var guardSignalNames = []string{"a", "b", "c", "misspelt"}

func pickOne[T any](random *rand.Rand, items ...T) T { return items[random.IntN(len(items))] }

func (s *guardScenario) newProgram() (p guardProgram) {
	for _, name := range guardSignalNames {
		if s.random.IntN(4) == 0 {
			p.Except = append(p.Except, name)
		}
	}
	for _, names := range [][]string{{"a", "b"}, {"c"}}[:1+s.random.IntN(2)] {
		var waits []guardWait
		for range 1 + s.random.IntN(3) {
			timeout := pickOne(s.random, -time.Hour, 0, time.Hour, 2*time.Hour, 3*time.Hour)
			waits = append(waits, guardWait{pickOne(s.random, names...), timeout, s.random.IntN(3) == 0})
		}
		p.Branches = append(p.Branches, waits)
	}
	return p
}

func (s *guardScenario) run() {
	newEngine := func(client *mongo.Client, db string) *flow.Engine {
		cfg := mongostore.Config{Database: db, Clock: &s.clock, Logger: slog.New(slog.NewTextHandler(&s.log, nil))}
		return storetest.NewEngine(s.t, storetest.New(s.t, client, cfg), flow.Options{Strict: true})
	}
	s.engine = newEngine(s.server.IndexedDatabase(s.t, "guard model", func(client *mongo.Client, db string) {
		require.NoError(s.t, newEngine(client, db).Setup(s.t.Context()))
	}))
	w := flow.Register(s.engine, "w", guardedWorkflow)
	oracles := make([]*guardOracle, guardedRunsPerScenario)
	for i := range oracles {
		oracles[i] = newGuardOracle(s.newProgram())
		_, err := w.Start(s.t.Context(), fmt.Sprint(i), guardInput{Program: oracles[i].guardProgram})
		require.NoError(s.t, err)
	}
	for range guardRounds {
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
			s.clock.Advance(pickOne(s.random, 30*time.Minute, time.Hour))
		}
	}
}

func (s *guardScenario) operate(id string, o *guardOracle) {
	name := pickOne(s.random, guardSignalNames...)
	switch n := s.random.IntN(40); {
	case o.isFinished:
	case n < 14:
		o.sentCount++
		shape := pickOne(s.random, validPayload, validPayload, validPayload, wrongTypePayload, furtherMemberPayload)
		o.unread = append(o.unread, oracleSignal{o.sentCount, name, shape, s.clock.Now()})
		payload := fmt.Sprintf([]string{`{"Number":%d}`, `{"Number":"%d"}`, `{"Number":%d,"More":1}`}[shape], o.sentCount)
		require.NoError(s.t, s.engine.Signal(s.t.Context(), id, name, json.RawMessage(payload), ""))
	case n < 30:
		o.unread = slices.DeleteFunc(o.unread, func(sent oracleSignal) bool { return sent.name == name })
		require.NoError(s.t, s.engine.DiscardSignals(s.t.Context(), id, name))
	case n == 30 && o.sentUntilCancel < 0:
		o.sentUntilCancel = o.sentCount
		require.NoError(s.t, s.engine.Cancel(s.t.Context(), id))
	}
}

func (s *guardScenario) compare(id string, o *guardOracle) {
	d, err := s.engine.Describe(s.t.Context(), id)
	require.NoError(s.t, err)
	var outcomes []string
	for _, m := range regexp.MustCompile(`msg=wait run=`+id+` outcome=(\S+)`).FindAllStringSubmatch(s.log.String(), -1) {
		outcomes = append(outcomes, m[1])
	}
	details := fmt.Sprintf("run %s is %s: %s\noracle: %+v", id, d.Summary.Status, d.Summary.Outcome, o)
	require.ElementsMatch(s.t, o.outcomes, outcomes, details)
	require.Equal(s.t, o.isBlocked(), d.Summary.ActivePath == "blocked", details)
	require.Equal(s.t, o.isFinished, !d.Summary.FinishedAt.IsZero(), details)
	require.Equal(s.t, len(o.unread), d.UnreadSignals, details)
	if o.isBlocked() {
		s.blocked.Add(1)
	} else if !o.isFinished {
		s.notBlocked.Add(1)
	}
}
