//go:build unix

package mongod

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

// Most of this package is tested through mongotest. These tests cover cleanup after the parent process exits,
// with sleep in place of mongod.

// parentEnv makes the test binary start a fake mongod, register a RunOnExit command that creates the file
// named by the variable, print the directory and PID, and wait to be killed.
const parentEnv = "MONGOD_TEST_OWNER"

func TestMain(m *testing.M) {
	if os.Getenv(parentEnv) != "" {
		runParent()
	}
	if os.Getenv(downloaderEnv) != "" {
		runDownloader()
	}
	goleak.VerifyTestMain(m)
}

// startFakeMongod starts a supervised sleep instead of a mongod.
func startFakeMongod() (*Process, error) {
	p := newProcess(0, "")
	if err := p.shell.start(p.dir, []string{"sleep", "600"}); err != nil {
		return nil, err
	}
	return p, p.spawn()
}

func runParent() {
	p, err := startFakeMongod()
	if err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
	if _, err := RunOnExit("touch", os.Getenv(parentEnv)); err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
	fmt.Println(p.dir, p.pid)
	select {}
}

func TestCleanupRunsWhenParentIsKilled(t *testing.T) {
	t.Parallel()
	for _, signal := range []os.Signal{os.Interrupt, syscall.SIGTERM, syscall.SIGKILL} {
		t.Run(signal.String(), func(t *testing.T) {
			t.Parallel()
			marker := filepath.Join(t.TempDir(), "mark")
			parent := exec.Command(os.Args[0])
			parent.Env = append(os.Environ(), parentEnv+"="+marker)
			out, err := parent.StdoutPipe()
			require.NoError(t, err)
			require.NoError(t, parent.Start())
			line, err := bufio.NewReader(out).ReadString('\n')
			require.NoError(t, err)
			var dir string
			var pid int
			_, err = fmt.Sscan(line, &dir, &pid)
			require.NoError(t, err, line)
			require.True(t, isAlive(pid))
			require.DirExists(t, dir)
			require.NoFileExists(t, marker)

			require.NoError(t, parent.Process.Signal(signal))
			require.Error(t, parent.Wait())
			require.Eventually(t, func() bool {
				_, noDir := os.Stat(dir)
				_, noMark := os.Stat(marker)
				return !isAlive(pid) && errors.Is(noDir, os.ErrNotExist) && noMark == nil
			}, 2*time.Minute, 5*time.Millisecond)
		})
	}
}

func isAlive(pid int) bool { return syscall.Kill(pid, 0) == nil }

func TestStopRemovesProcessAndDirectory(t *testing.T) {
	t.Parallel()
	p, err := startFakeMongod()
	require.NoError(t, err)
	pid := p.pid
	require.DirExists(t, p.dir)
	p.Stop()
	require.False(t, isAlive(pid))
	require.NoDirExists(t, p.dir)
	p.Stop()
}

func TestUnreferencedProcessSurvivesGC(t *testing.T) {
	t.Parallel()
	marker := filepath.Join(t.TempDir(), "mark")
	pid := func() int {
		p, err := startFakeMongod()
		require.NoError(t, err)
		_, err = RunOnExit("touch", marker)
		require.NoError(t, err)
		return p.pid
	}()
	for range 3 {
		runtime.GC()
		time.Sleep(20 * time.Millisecond) // there is no event to wait for, because the process must keep running
	}
	require.True(t, isAlive(pid))
	require.NoFileExists(t, marker)
}

func TestKillAndSpawnAgain(t *testing.T) {
	t.Parallel()
	p, err := startFakeMongod()
	require.NoError(t, err)
	defer p.Stop()
	first := p.pid
	require.NoError(t, p.Kill())
	require.False(t, isAlive(first))
	require.DirExists(t, p.dir, "Kill must keep the data")
	require.Error(t, p.Pause(), "Pause must fail after Kill")
	require.NoError(t, p.spawn())
	require.NotEqual(t, first, p.pid)
	require.NoError(t, p.Pause())
	p.Stop() // Stop must also kill a paused process
	require.False(t, isAlive(first))
}

func TestStartReportsWhyMongodExited(t *testing.T) {
	t.Parallel()
	script := filepath.Join(t.TempDir(), "mongod")
	require.NoError(t, os.WriteFile(script, []byte("#!/bin/sh\necho 'no such option'; exit 2\n"), 0o755))
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	_, err := Start(ctx, Config{Binary: script})
	require.ErrorContains(t, err, "no such option")
	require.ErrorContains(t, err, script)
}

func TestFindPrefersPathToTheCache(t *testing.T) {
	fake := func(dir string) string {
		require.NoError(t, os.MkdirAll(dir, 0o755))
		path := filepath.Join(dir, "mongod")
		require.NoError(t, os.WriteFile(path, []byte("#!/bin/sh\n"), 0o755))
		return path
	}
	home, path := t.TempDir(), t.TempDir()
	t.Setenv("HOME", home)
	t.Setenv("XDG_CACHE_HOME", "")
	t.Setenv("PATH", path)
	_, err := Find()
	require.ErrorIs(t, err, ErrNotFound)

	cache, err := cacheDir()
	require.NoError(t, err)
	require.True(t, strings.HasPrefix(cache, home))
	fake(filepath.Join(cache, "bin"))
	require.NoError(t, os.WriteFile(filepath.Join(cache, installedMarker), nil, 0o644))
	for _, dir := range []string{filepath.Join(cache, "bin"), path} {
		want := fake(dir)
		found, err := Find()
		require.NoError(t, err)
		require.Equal(t, want, found)
	}
}

func TestReleaseCancelsRunOnExit(t *testing.T) {
	t.Parallel()
	marker := filepath.Join(t.TempDir(), "mark")
	release, err := RunOnExit("touch", marker)
	require.NoError(t, err)
	release()
	require.NoFileExists(t, marker)
}

func TestDatabaseName(t *testing.T) {
	t.Parallel()
	long := DatabaseName(t.Name() + "/" + strings.Repeat("Ünder the $ixty.three ", 9))
	require.Regexp(t, "^t_[a-z0-9_]{48}_[0-9a-f]{12}$", long)
	require.NotEqual(t, DatabaseName("TestA"), DatabaseName("TestA"))
}
