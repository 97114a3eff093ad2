package faults_test

import (
	"sync"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var upsert = options.UpdateOne().SetUpsert(true)

// faultDuration returns how long a scenario injects random faults.
func faultDuration(t *testing.T) time.Duration {
	t.Helper()
	return mongotest.Duration(t, 10*time.Second)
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
