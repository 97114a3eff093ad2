package runner

import "sync"

const maxConcurrentCalls = 32

// RunConcurrently calls do(0) to do(n-1), at most maxConcurrentCalls at a time, and waits for them.
func RunConcurrently(n int, do func(i int)) {
	sem := make(chan struct{}, maxConcurrentCalls)
	var wg sync.WaitGroup
	for i := range n {
		sem <- struct{}{}
		wg.Go(func() {
			defer func() { <-sem }()
			do(i)
		})
	}
	wg.Wait()
}
