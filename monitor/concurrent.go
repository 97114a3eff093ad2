package monitor

import (
	"fmt"
	"sync"
)

// maxConcurrentCalls leaves most of the application's connection pool to the application.
const maxConcurrentCalls = 6

// callConcurrently calls f for each index below n, and returns the error of each call. A panic becomes an error, because
// net/http would not recover it.
func callConcurrently(n int, f func(i int) error) []error {
	errs, slots := make([]error, n), make(chan struct{}, maxConcurrentCalls)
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
