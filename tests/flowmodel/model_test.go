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
	concurrentScenarios   = 4 // a scenario mostly waits for the server's journal
)

func TestModel(t *testing.T) { runScenarios(t, mongotest.Scale(24, 8), false) }

// TestModelWithRepeatableSteps gives most steps MayRepeatAfterCrash, so a stalled engine often has checkpoints queued.
func TestModelWithRepeatableSteps(t *testing.T) { runScenarios(t, mongotest.Scale(16, 2), true) }

func runScenarios(t *testing.T, defaultCount int, hasRepeatableSteps bool) {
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
				t.Run(strconv.FormatUint(i, 10), func(t *testing.T) {
					s := newScenario(t, server, seed, i)
					s.hasRepeatableSteps = hasRepeatableSteps
					s.run()
				})
			}
		})
	}
	lanes.Wait()
}
