package main

import (
	"bytes"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

func TestDemo(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "kills processes")
	service := filepath.Join(t.TempDir(), "agent")
	output, err := exec.CommandContext(t.Context(), "go", "build", "-o", service, "..").CombinedOutput()
	require.NoError(t, err, "%s", output)
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	cfg := config{uri: server.URI(), database: database, service: service, runs: 10, workers: 2, kills: 1, toolTime: 20 * time.Millisecond}
	cfg.lease = time.Second
	cfg.tenantRuns = 5
	cfg.tenantTokens = 3_500
	cfg.model = flow.Quota{Concurrency: 2, Rate: 4_000, Per: time.Second}

	var out bytes.Buffer
	require.NoError(t, runDemo(t.Context(), cfg, harness.NewPlainScreen(&out)), "%s", &out)
	require.Equal(t, 9, strings.Count(out.String(), "\n  ok   "), "%s", &out)
	require.Contains(t, out.String(), "ok   10 runs finished")
	require.Contains(t, out.String(), "ok   1 kill during")
}

// Each case changes the calls or the results of a correct service in one way, and a check must detect it.
func TestChecksDetectFaults(t *testing.T) {
	t.Parallel()
	p := planRun(0)
	digest := effect{digestTool, "midnight"}
	for name, tt := range map[string]struct {
		corrupt func(s *finalState) // the first call is killed, and the second repeats it
		want    string
	}{
		"None":        {func(*finalState) {}, "5 effects applied once each; 1 of 6 tool calls were repeats"},
		"ChangingKey": {func(s *finalState) { s.calls[1].key = "new" }, "search(question 0) was applied 2 times"},
		"SharedKey":   {func(s *finalState) { s.calls[3].key = s.calls[2].key }, p.draft.result() + " was applied 0 times"},
		"NotRepeated": {func(s *finalState) { s.calls = append(s.calls[:1], s.calls[2:]...) }, "was not repeated with the key"},
		"NoKill":      {func(s *finalState) { s.calls[0].isKilled = false }, "no process was killed"},
		"ExtraEffect": {func(s *finalState) { s.calls = append(s.calls, call{effect: effect{"discard", "x"}}) }, "belongs to no run"},
		"WrongResult": {func(s *finalState) { s.results[0] = "no answer" }, `run-0 returned "no answer"`},
		"WrongDigest": {func(s *finalState) { s.digests[digest.in] = "failed" }, `midnight returned "failed"`},
		"TextTwice":   {func(s *finalState) { s.streams[0].pieces = slices.Repeat(s.streams[0].pieces, 2) }, "run-0 streamed"},
		"NoDigest":    {func(s *finalState) { clear(s.digests) }, "the nightly job never ran"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := &finalState{results: []string{p.result()}, digests: map[string]string{digest.in: digest.result()}}
			s.streams = []stream{{outcome: "done", pieces: []event{{Text: p.draft.result()}}}}
			for i, e := range append([]effect{p.effects[0]}, append(p.effects[:stepsPerRun:stepsPerRun], digest)...) {
				s.calls = append(s.calls, call{effect: e, key: e.tool, isKilled: i == 0})
			}
			tt.corrupt(s)
			tools := newToolServer(config{})
			for i, c := range s.calls {
				tools.apply(c.effect, c.key, "1")
				s.calls[i].isApplied = tools.log()[i].isApplied
			}
			var out bytes.Buffer
			cfg := config{kills: 1, tenantTokens: 1, model: flow.Quota{Rate: 1}}
			require.Equal(t, name == "None", harness.PrintChecks(&out, runChecks(s, cfg)), "%s", &out)
			require.Contains(t, out.String(), tt.want)
		})
	}
}

func TestParseFlagsRejectsInvalidValues(t *testing.T) {
	t.Parallel()
	for name, value := range map[string]string{"-uri": "", "-service": "", "-runs": "0", "-workers": "0", "-kills": "201", "-tool-time": "-1s"} {
		_, err := parseFlags([]string{"-uri", "mongodb://unused", "-service", "unused", name, value})
		require.ErrorContains(t, err, name)
	}
}
