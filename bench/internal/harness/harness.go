// Package harness holds the code that both benchmark programs use to call a workload and to summarize its results.
package harness

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// RunConcurrently calls do once for each i below n, from a fixed number of goroutines. The first error cancels the
// ctx of the other calls, and is returned.
func RunConcurrently(ctx context.Context, callers, n int, do func(ctx context.Context, caller, i int) error) error {
	var next atomic.Int64
	group, ctx := errgroup.WithContext(ctx)
	for caller := range callers {
		group.Go(func() error {
			for i := int(next.Add(1)) - 1; i < n; i = int(next.Add(1)) - 1 {
				if err := do(ctx, caller, i); err != nil {
					return err
				}
			}
			return nil
		})
	}
	return group.Wait()
}

// Micros returns d in microseconds.
func Micros(d time.Duration) float64 { return float64(d.Nanoseconds()) / 1e3 }

// Median returns the middle value, or the mean of the two middle values. values must not be empty.
func Median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

// Round rounds v to the given number of significant digits. It returns 0 for NaN and infinity, which JSON cannot hold.
func Round(v float64, digits int) float64 {
	if v == 0 || math.IsNaN(v) || math.IsInf(v, 0) {
		return 0
	}
	scale := math.Pow(10, float64(digits-1)-math.Floor(math.Log10(math.Abs(v))))
	return math.Round(v*scale) / scale
}

// FormatNumber rounds v to an integer, or to two decimals below 10.
func FormatNumber(v float64) string {
	if v < 10 {
		return fmt.Sprintf("%.2f", v)
	}
	return markdown.FormatInt(int64(math.Round(v)))
}

// ReadJSON decodes a results file into v.
func ReadJSON(path string, v any) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(text, v); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}
