package monitor

import (
	"fmt"
	"sync"
)

// maxConcurrentReads leaves most of the application's connection pool to the application.
const maxConcurrentReads = 6

// readConcurrently calls read for each index below n, and returns the error of each call. A panic becomes an error, because
// net/http would not recover it.
func readConcurrently(n int, read func(i int) error) []error {
	errs, slots := make([]error, n), make(chan struct{}, maxConcurrentReads)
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
			errs[i] = read(i)
		})
	}
	wg.Wait()
	return errs
}
