package flow

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestCancelGuard(t *testing.T) {
	t.Parallel()
	type event = func(*cancelGuard)
	var (
		replayed, stored, lost = (*cancelGuard).replayedCheckpoint, (*cancelGuard).gotNewCheckpoint, (*cancelGuard).lostInsertRace
		pipelined, barrier     = (*cancelGuard).reachedPipelinedStep, (*cancelGuard).flushedPipeline
	)
	all := func(events ...event) event {
		return func(g *cancelGuard) {
			for _, e := range events {
				e(g)
			}
		}
	}
	marker := func(insert event) event {
		return func(g *cancelGuard) {
			before := *g
			insert(g)
			g.storedValueWithoutEffect(before)
		}
	}
	parallel := func(branches ...event) event {
		return func(g *cancelGuard) {
			inherited := *g
			g.beganJoin()
			for _, e := range branches {
				branch := inherited
				e(&branch)
				g.joinedBranch(branch)
			}
		}
	}
	for name, c := range map[string]struct {
		events              event
		ifClean, afterCrash bool
	}{
		"first step":                      {all(), true, false},
		"replayed checkpoint":             {all(stored, replayed), true, false},
		"own checkpoint":                  {all(replayed, stored), true, true},
		"checkpoint of another process":   {all(stored, lost), false, false},
		"failed attempt":                  {(*cancelGuard).attemptFailed, true, true},
		"backoff":                         {(*cancelGuard).foundStepWaiting, true, true},
		"interrupted attempt":             {all(stored, (*cancelGuard).foundInterruptedAttempt), false, false},
		"marker that a deploy has added":  {marker(stored), true, false},
		"marker after own checkpoint":     {all(stored, marker(stored)), true, true},
		"marker of another process":       {all(stored, marker(lost)), false, false},
		"second pipelined step":           {all(pipelined, stored, pipelined), true, false},
		"pipelined step after a barrier":  {all(pipelined, stored, barrier, pipelined), true, true},
		"all branches replayed":           {all(stored, parallel(replayed, replayed)), true, false},
		"first branch ahead":              {all(parallel(stored, replayed), pipelined), true, true},
		"last branch ahead":               {all(parallel(replayed, stored), pipelined), true, true},
		"branch with a queued checkpoint": {all(parallel(all(pipelined, stored), replayed), pipelined), true, false},
	} {
		for beganClean, want := range map[bool]bool{true: c.ifClean, false: c.afterCrash} {
			g := newCancelGuard(beganClean, false)
			c.events(&g)
			assert.Equal(t, want, g.allowsCancel(), "%s; began clean: %v", name, beganClean)
		}
	}
	inherited := newCancelGuard(false, true)
	assert.True(t, inherited.allowsCancel())
}

// The test covers every function of up to eight steps, each ordinary or pipelined, and every state that a crash can leave.
func TestCancelGuardNeverSkipsAStepThatACrashedProcessHasBegun(t *testing.T) {
	t.Parallel()
	const steps = 8
	for kinds := range 1 << steps {
		isPipelined := func(i int) bool { return kinds>>i&1 == 1 }
		for stored := range steps {
			lastBegun := stored // a pipelined step begins without the checkpoint of the pipelined step before it
			for isPipelined(lastBegun) && isPipelined(lastBegun+1) {
				lastBegun++
			}
			g := newCancelGuard(false, false)
			for range stored {
				g.replayedCheckpoint()
			}
			for i := stored; i < steps; i++ {
				if isPipelined(i) {
					g.reachedPipelinedStep()
				} else {
					g.flushedPipeline()
				}
				require.Equal(t, i > lastBegun, g.allowsCancel(), "step %d of %08b with %d checkpoints", i, kinds, stored)
				g.gotNewCheckpoint()
			}
		}
	}
}

func TestOnlyItsOwnFileUsesTheFieldsOfCancelGuard(t *testing.T) {
	t.Parallel()
	files, err := filepath.Glob("*.go")
	require.NoError(t, err)
	field := regexp.MustCompile(`\.(mayCancelStep|mayTrailCrashedProcess)\b`)
	files = slices.DeleteFunc(files, func(name string) bool {
		source, err := os.ReadFile(name)
		require.NoError(t, err)
		return !field.Match(source)
	})
	require.Equal(t, []string{"cancel_guard.go"}, files)
}
