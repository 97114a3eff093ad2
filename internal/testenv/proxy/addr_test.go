package proxy

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAddrOf(t *testing.T) {
	t.Parallel()
	for uri, want := range map[string]string{
		"mongodb://example.test":     "example.test:27017",
		"mongodb://example.test:999": "example.test:999",
		"mongodb://[::1]":            "[::1]:27017",
	} {
		addr, err := AddrOf(t.Context(), uri)
		require.NoError(t, err)
		require.Equal(t, want, addr)
	}
	_, err := AddrOf(t.Context(), "mongodb://example.test/?tls=true")
	require.ErrorContains(t, err, "without TLS")
	_, err = AddrOf(t.Context(), "example.test")
	require.ErrorContains(t, err, "is not a connection string")
}
