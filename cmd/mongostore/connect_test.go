package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestServerSelectionOutlastsAMissedHeartbeat(t *testing.T) {
	t.Parallel()
	defaults := (&app{uri: "mongodb://localhost"}).clientOptions()
	require.Less(t, 2**defaults.HeartbeatInterval, *defaults.ServerSelectionTimeout)

	chosen := (&app{uri: "mongodb://localhost/?heartbeatFrequencyMS=7000&serverSelectionTimeoutMS=9000"}).clientOptions()
	require.Equal(t, 7*time.Second, *chosen.HeartbeatInterval)
	require.Equal(t, 9*time.Second, *chosen.ServerSelectionTimeout)
}
