//go:build unix

package mongod_test

import (
	"context"
	"net"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// startServer returns a running server and its port.
func startServer(t *testing.T) (*mongod.Process, int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	p, err := mongod.Start(ctx, mongod.Config{Binary: mongotest.RequireMongod(t)})
	require.NoError(t, err)
	t.Cleanup(p.Stop)
	_, number, err := net.SplitHostPort(p.Addr())
	require.NoError(t, err)
	port, err := strconv.Atoi(number)
	require.NoError(t, err)
	return p, port
}

func TestStartDetectsOtherServerOnPort(t *testing.T) {
	t.Parallel()
	_, port := startServer(t)
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	_, err := mongod.StartOnPort(ctx, mongod.Config{Binary: mongotest.RequireMongod(t)}, port)
	require.ErrorIs(t, err, mongod.ErrPortTaken)
}

func TestKilledServerKeepsItsPort(t *testing.T) {
	t.Parallel()
	p, port := startServer(t)
	require.NoError(t, p.Kill())
	require.Nil(t, mongod.ReservePort(port))
}
