package runner_test

import (
	"bytes"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/runner"
)

func TestStoppingDuringARenewalLogsNoWarning(t *testing.T) {
	t.Parallel()
	simulate(t, ms, func(t *testing.T, src *fakeSource) {
		var log bytes.Buffer
		cfg := runner.Config{LeaseFor: 40 * time.Second, Logger: slog.New(slog.NewTextHandler(&log, nil))}
		src.droppedRenewal = 1
		src.add(1, fakeJob{duration: cfg.LeaseFor/4 + 50*ms})
		require.NoError(t, src.newRunner(cfg).Drain(t.Context()))
		require.EqualValues(t, 1, src.renewals.Load())
		require.Empty(t, log.String())
	})
}
