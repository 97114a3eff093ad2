package faults_test

import (
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

var upsert = options.UpdateOne().SetUpsert(true)

// faultDuration returns how long a scenario injects random faults.
func faultDuration(t *testing.T) time.Duration {
	t.Helper()
	text := os.Getenv("MONGOSTORE_TEST_DURATION")
	if text == "" {
		return 10 * time.Second
	}
	d, err := time.ParseDuration(text)
	require.NoError(t, err, "MONGOSTORE_TEST_DURATION")
	return d
}

// testSeed returns and logs the seed for the test's random choices.
func testSeed(t *testing.T) uint64 {
	t.Helper()
	n := rand.Uint64() >> 32
	if text := os.Getenv("MONGOSTORE_TEST_SEED"); text != "" {
		var err error
		n, err = strconv.ParseUint(text, 10, 64)
		require.NoError(t, err, "MONGOSTORE_TEST_SEED")
	}
	t.Logf("MONGOSTORE_TEST_SEED=%d", n)
	return n
}

// faultCount scales the number of faults of a 10-second run to the configured duration.
func faultCount(t *testing.T, short int) int {
	t.Helper()
	return max(short, int(faultDuration(t).Seconds()/10)*short)
}

// concurrentSubtests run at once within their parent's slot of -parallel. They are for work that mostly waits.
type concurrentSubtests struct{ sync.WaitGroup }

func (c *concurrentSubtests) run(t *testing.T, name string, test func(t *testing.T)) {
	c.Go(func() { t.Run(name, test) })
}
