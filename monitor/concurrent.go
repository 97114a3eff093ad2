package monitor

import (
	"fmt"
	"sync"
)

// maxConcurrentCalls limits the concurrent queries of a request, because the monitor shares the application's connection pool.
const maxConcurrentCalls = 6

// callConcurrently calls f for each index below n, and returns the error of each call. It turns a panic into an error. net/http recovers
// panics only in the handler's own goroutine, so a panic here would crash the application.
func callConcurrently(n int, f func(i int) error) []error {
	errs := make([]error, n)
	slots := make(chan struct{}, maxConcurrentCalls)
	var wg sync.WaitGroup
	for i := range n {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() {
				if value := recover(); value != nil {
					errs[i] = fmt.Errorf("panic: %v", value)
				}
				<-slots
			}()
			errs[i] = f(i)
		})
	}
	wg.Wait()
	return errs
}
