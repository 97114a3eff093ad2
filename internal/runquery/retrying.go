package runquery

import (
	"context"
	"iter"
)

// AllRetrying iterates over the runs that CountFailures counts as retrying without a bound. They include those of AllFailing, in the
// same order. An error ends the iteration.
func (q *Queue) AllRetrying(ctx context.Context) iter.Seq2[Row, error] {
	return func(yield func(Row, error) bool) {
		if _, err := q.scanRetrying(ctx, position{}, 0, func(r Row, _ position) bool { return yield(r, nil) }); err != nil {
			yield(Row{}, err)
		}
	}
}
