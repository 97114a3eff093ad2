package main

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestShardedDemo(t *testing.T) {
	t.Parallel()
	cfg, err := parseFlags([]string{"-sharded", "-uri", "", "-orders", "40", "-workers", "3", "-kills", "3", "-seed", "5"})
	require.NoError(t, err, "-sharded needs no URI")
	if !mongotest.WantsSharded() {
		return
	}
	t.Run("OnPrivateCluster", func(t *testing.T) {
		mongotest.SkipIfShort(t, "starts a sharded cluster")
		cfg.payWait = time.Second
		var out bytes.Buffer
		require.NoError(t, runShardedDemo(t.Context(), cfg, harness.NewPlainScreen(&out)), "%s", &out)

		text := out.String()
		require.Equal(t, 6, strings.Count(text, "\n  ok   "), text)
		require.Contains(t, text, "40 orders finished: ")
		require.Contains(t, text, "3 kills;")
		require.Regexp(t, `(?s)shard s1 is down.*meanwhile on s0: .*shard s1 is back`, text)
		require.Regexp(t, `[1-9]\d* chunks moved; s0 holds [1-9].*; s1 holds [1-9]`, text)
	})
}
