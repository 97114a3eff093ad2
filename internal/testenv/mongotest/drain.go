package mongotest

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver"
)

// DrainDespiteCut calls a Drain method whose connection a Proxy cuts, and returns its total count. A cut clears the driver's pool,
// which fails a claim that is waiting for a connection. DrainDespiteCut then drains again. Any other error fails the test.
func DrainDespiteCut(t testing.TB, drain func(context.Context) (int, error)) (total int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), Timeout)
	defer cancel()
	for {
		n, err := drain(ctx)
		total += n
		if ctx.Err() != nil || !errors.As(err, new(driver.RetryablePoolError)) {
			require.NoError(t, err)
			return total
		}
	}
}
