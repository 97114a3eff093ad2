package monitor

import "github.com/execstore/mongostore/internal/base/wait"

// maxConcurrentCalls limits the concurrent queries of a request, because the monitor shares the application's connection pool.
const maxConcurrentCalls = 6

// callConcurrently calls f for each index below n, and returns the error or the panic of each call.
func callConcurrently(n int, f func(i int) error) []error {
	return wait.CollectErrors(n, maxConcurrentCalls, f)
}
