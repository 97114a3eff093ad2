package wait

import (
	"fmt"
	"sync"
)

// CollectErrors calls f for each index below n, at most limit at a time, and returns the error of each call. It turns a panic into an
// error. net/http recovers panics only in the handler's own goroutine, so a panic here would crash an application that serves the monitor.
func CollectErrors(n, limit int, f func(i int) error) []error {
	errs := make([]error, n)
	slots := make(chan struct{}, limit)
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
