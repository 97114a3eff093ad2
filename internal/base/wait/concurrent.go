package wait

import "sync"

// MaxConcurrentCalls is how many calls RunConcurrently has in flight.
const MaxConcurrentCalls = 32

// RunConcurrently calls do(0) to do(n-1), at most MaxConcurrentCalls at a time, and waits for them.
func RunConcurrently(n int, do func(i int)) {
	sem := make(chan struct{}, MaxConcurrentCalls)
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

// StartAsync runs f in a goroutine and returns a function that waits for its result.
func StartAsync[T any](f func() (T, error)) (wait func() (T, error)) {
	var result T
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		result, err = f()
	}()
	return func() (T, error) {
		<-done
		return result, err
	}
}
