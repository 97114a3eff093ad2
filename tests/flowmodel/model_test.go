package flowmodel

import (
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

const (
	envScenarios = "MONGOSTORE_TEST_SCENARIOS"
	// defaultSeed is fixed, because a short run with a random seed would find a given fault only sometimes.
	defaultSeed = 1

	operationsPerScenario = 20
	concurrentScenarios   = 4
)

func TestModel(t *testing.T) { runScenarios(t, 24, newScenario) }

// TestModelWithRepeatableSteps gives most steps MayRepeatAfterCrash, so a stalled engine often has checkpoints queued.
func TestModelWithRepeatableSteps(t *testing.T) {
	runScenarios(t, 16, func(t *testing.T, server *mongotest.Server, seed, index uint64) *scenario {
		s := newScenario(t, server, seed, index)
		s.hasRepeatableSteps = true
		return s
	})
}

// TestModelWithLimits gives most runs and steps a ticket. Deploys change the tickets, and operations change the quotas.
func TestModelWithLimits(t *testing.T) {
	runScenarios(t, mongotest.Scale(t, 16, 8), newScenarioWithLimits) // the last eight have costs
}

func newScenarioWithLimits(t *testing.T, server *mongotest.Server, seed, index uint64) *scenario {
	s := newScenarioOf(t, server, seed, index, themeWithLimits(seed, index))
	s.hasRepeatableSteps = index%3 == 2
	return s
}

func runScenarios[S interface{ run() }](
	t *testing.T, defaultCount int, create func(t *testing.T, server *mongotest.Server, seed, index uint64) S,
) {
	seed := uint64(defaultSeed)
	if os.Getenv(envScenarios) != "" {
		seed = uint64(rand.Uint32())
	}
	seed = mongotest.SeedOr(t, seed)
	scenarios := uint64(mongotest.EnvInt(t, envScenarios, defaultCount))
	t.Logf("%s=%d", envScenarios, scenarios)
	server := mongotest.ReplicaSet(t)
	var next atomic.Uint64
	var lanes sync.WaitGroup
	for range concurrentScenarios {
		lanes.Go(func() {
			for i := next.Add(1) - 1; i < scenarios && !t.Failed(); i = next.Add(1) - 1 {
				t.Run(strconv.FormatUint(i, 10), func(t *testing.T) { create(t, server, seed, i).run() })
			}
		})
	}
	lanes.Wait()
}
