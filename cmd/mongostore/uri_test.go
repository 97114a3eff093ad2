package main

import (
	"fmt"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFailedSRVLookupIsExplained(t *testing.T) {
	t.Parallel()
	err := fmt.Errorf("error parsing uri: %w", &net.DNSError{Name: "_mongodb._tcp.db.invalid", Err: "no such host"})
	require.Contains(t, invalidURIReason("mongodb+srv://ann:pw@db.invalid", err), "the DNS lookup of _mongodb._tcp.db.invalid failed (no such host)")
}
