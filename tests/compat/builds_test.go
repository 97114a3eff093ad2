package compat

import (
	"errors"
	"os"
	"path"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/tests/compat/release"
)

const (
	moduleRoot = "../.."
	// workingTree stands for the current code in place of a commit.
	workingTree = "current"

	peerPackage     = "tests/compat/peer"
	flowPeerPackage = "tests/compat/flowpeer"
)

// builds holds the sources and programs that the tests share. Go's build cache is keyed by directory, so each further copy of a
// release would compile its library again.
type builds struct {
	dir     string
	users   int      // guarded by sharedBuilds.mu
	results sync.Map // a func() error for each path in dir
}

var sharedBuilds struct {
	mu      sync.Mutex
	current *builds // nil while no test uses it
}

// useBuilds returns the shared builds, and removes them after their last test, because mongotest.Main never returns. Call it
// before t.Parallel, so that every test is counted before the first one ends.
func useBuilds(t *testing.T) *builds {
	sharedBuilds.mu.Lock()
	defer sharedBuilds.mu.Unlock()
	if sharedBuilds.current == nil {
		dir, err := os.MkdirTemp("", "compat-")
		require.NoError(t, err)
		sharedBuilds.current = &builds{dir: dir}
	}
	b := sharedBuilds.current
	b.users++
	t.Cleanup(func() {
		sharedBuilds.mu.Lock()
		defer sharedBuilds.mu.Unlock()
		if b.users--; b.users == 0 {
			sharedBuilds.current = nil
			require.NoError(t, os.RemoveAll(b.dir))
		}
	})
	return b
}

// createOnce returns the path of name, for which only the first caller runs create.
func (b *builds) createOnce(name string, create func(file string) error) (string, error) {
	file := filepath.Join(b.dir, name)
	result, _ := b.results.LoadOrStore(file, sync.OnceValue(func() error { return create(file) }))
	return file, result.(func() error)()
}

// source returns the module of a release, with the current versions of the peers. Tests must not change it.
func (b *builds) source(t *testing.T, commit string) string {
	t.Helper()
	if commit == workingTree {
		return moduleRoot
	}
	mongotest.SkipIfShort(t, "compiles the latest release")
	dir, err := b.createOnce(commit, func(dir string) error {
		if err := os.Mkdir(dir, 0o755); err != nil {
			return err
		}
		return release.Source(t.Context(), commit, dir, peerPackage, flowPeerPackage, "tests/compat/workflows")
	})
	if errors.Is(err, release.ErrNoHistory) {
		t.Skipf("commit %s cannot be built: %v", commit, err)
	}
	require.NoError(t, err)
	return dir
}

// program returns the executable of a main package, built with a release.
func (b *builds) program(t *testing.T, commit, pkg string) string {
	t.Helper()
	source := b.source(t, commit)
	file, err := b.createOnce(commit+"-"+path.Base(pkg), func(file string) error { return release.Build(t.Context(), source, pkg, file) })
	require.NoError(t, err)
	return file
}
