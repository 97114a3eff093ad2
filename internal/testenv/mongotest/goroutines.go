package mongotest

import (
	"cmp"
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

// Receive returns the next value of c, and stops the test if none arrives within [Timeout]. The optional
// subject completes the message "timed out waiting for ...".
func Receive[T any](tb testing.TB, c <-chan T, subject ...string) T {
	tb.Helper()
	v, ok := TryReceive(tb, c, subject...)
	if !ok {
		tb.FailNow()
	}
	return v
}

// TryReceive is like [Receive], but lets the failed test continue. It reports whether a value arrived.
func TryReceive[T any](tb testing.TB, c <-chan T, subject ...string) (v T, ok bool) {
	tb.Helper()
	select {
	case v = <-c:
		return v, true
	case <-time.After(Timeout):
		tb.Errorf("timed out waiting for %s", cmp.Or(strings.Join(subject, " "), "a value"))
		return v, false
	}
}

// Concurrently starts n goroutines at the same moment and waits for them.
func Concurrently(n int, work func(i int)) {
	var wg sync.WaitGroup
	start := make(chan struct{})
	for i := range n {
		wg.Go(func() {
			<-start
			work(i)
		})
	}
	close(start)
	wg.Wait()
}

// RunInBackground calls run, such as a relay's Run method, with the test's context. When the test ends, it waits
// for run and fails the test on an error.
func RunInBackground(tb testing.TB, run func(context.Context) error) {
	ended := make(chan error, 1)
	go func() { ended <- run(tb.Context()) }()
	tb.Cleanup(func() { assert.NoError(tb, <-ended) })
}
