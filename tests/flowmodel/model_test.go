package flowmodel

import (
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

const (
	envSeed, envScenarios = "MONGOSTORE_TEST_SEED", "MONGOSTORE_TEST_SCENARIOS"
	// defaultSeed is fixed, because a short run with a random seed would find a given fault only sometimes.
	defaultSeed = 1

	operationsPerScenario = 20
	concurrentScenarios   = 4 // a scenario mostly waits for the server's journal
)

func TestModel(t *testing.T) {
	seed := uint64(defaultSeed)
	if os.Getenv(envScenarios) != "" {
		seed = uint64(rand.Uint32())
	}
	seed = envNumber(t, envSeed, seed)
	scenarios := envNumber(t, envScenarios, mongotest.Scale[uint64](24, 8))
	t.Logf("%s=%d %s=%d", envSeed, seed, envScenarios, scenarios)
	server := mongotest.ReplicaSet(t)
	var next atomic.Uint64
	var lanes sync.WaitGroup
	for range concurrentScenarios {
		lanes.Go(func() {
			for i := next.Add(1) - 1; i < scenarios && !t.Failed(); i = next.Add(1) - 1 {
				t.Run(strconv.FormatUint(i, 10), func(t *testing.T) { newScenario(t, server, seed, i).run() })
			}
		})
	}
	lanes.Wait()
}

func envNumber(t *testing.T, name string, fallback uint64) uint64 {
	t.Helper()
	text := os.Getenv(name)
	if text == "" {
		return fallback
	}
	n, err := strconv.ParseUint(text, 10, 64)
	require.NoError(t, err, name)
	return n
}
