package flow

import (
	"fmt"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// With a queue of its own, a child would not share the commit that wakes its parent.
func TestConcurrentCallersOpenTheSameQueue(t *testing.T) {
	t.Parallel()
	client, db := mongotest.AnyServer(t).Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: db})
	require.NoError(t, err)
	e, err := New(store, Options{})
	require.NoError(t, err)

	for i := range 200 {
		queues := make([]*queue, 8)
		begin := make(chan struct{})
		var callers sync.WaitGroup
		for caller := range queues {
			callers.Go(func() {
				<-begin
				q, err := e.queueNamed(fmt.Sprint("q", i))
				assert.NoError(t, err)
				queues[caller] = q
			})
		}
		close(begin)
		callers.Wait()
		for _, q := range queues {
			require.Same(t, queues[0], q)
		}
	}
}
