package main

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestHostThatMayBePartOfThePasswordIsNotPrinted(t *testing.T) {
	t.Parallel()
	addr := startClosingServer(t)
	for _, rest := range []string{"/?k=v@127.0.0.1/?w=1&", "/db?k=v@127.0.0.1&", "/?appName=v@127.0.0.1&", "/db@localhost?"} {
		t.Run(rest, func(t *testing.T) {
			t.Parallel()
			s := &fixture{uri: "mongodb://ann:p@" + addr + rest + "serverSelectionTimeoutMS=1"}
			require.NotContains(t, s.requireRun(t, "stats", exitServerError, "percent-encode").err, addr)
			found := s.doctorReport(t, "", exitProblemFound)["server bad"]
			require.Contains(t, found, "percent-encode")
			require.NotContains(t, found, addr)

			ctx, cancel := context.WithCancel(t.Context())
			cancel()
			s.uri = "mongodb://ann:p@" + addr + rest + "w=1"
			require.Equal(t, exitInterrupted, s.runWithContext(t, ctx, nil, "stats").code)
		})
	}
	s := &fixture{uri: "mongodb://ann:p@" + addr + "/my%40shop?serverSelectionTimeoutMS=1"}
	t.Run("encoded", func(t *testing.T) { t.Parallel(); s.requireRun(t, "stats", exitServerError, addr) })
}

func TestRefusedLoginIsDiagnosedDespiteASecondAtSign(t *testing.T) {
	t.Parallel()
	s := &fixture{uri: "mongodb://ann:p@" + mongotest.Standalone(t).Addr(t) + "/my@shop?directConnection=true&appName=a@b"}
	s.requireRun(t, "stats", exitServerError, "login failed")
}
