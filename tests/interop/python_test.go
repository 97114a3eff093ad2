package interop

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// envWithout is the environment variable with a comma-separated list of test groups to skip.
const envWithout = "MONGOSTORE_TEST_WITHOUT"

const testGroup = "interop"

// requirePython returns the interpreter of a virtual environment with harel, creating it if necessary. It
// skips the test if envWithout lists "interop", and fails it if Python is unavailable.
func requirePython(t *testing.T) string {
	t.Helper()
	mongotest.SkipIfShort(t, "needs Python")
	if slices.Contains(strings.Split(os.Getenv(envWithout), ","), testGroup) {
		t.Skipf("%s=%s skips the %s tests with harel", envWithout, os.Getenv(envWithout), testGroup)
	}
	python, err := setUpVenv()
	if err != nil {
		t.Fatalf("the interop tests need harel: %v", err)
	}
	return python
}

var setUpVenv = sync.OnceValues(func() (string, error) {
	installer, err := exec.LookPath("python3")
	if err != nil {
		return "", fmt.Errorf("install python3, 3.15 or newer, with venv and pip, or set %s=%s to skip these tests", envWithout, testGroup)
	}
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", err
	}
	cmd := exec.Command(installer, filepath.Join("..", "..", "scripts", "interop-venv"), filepath.Join(cache, "mongostore"))
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, io.MultiWriter(&stderr, progressWriter{})
	if err := cmd.Run(); err != nil {
		return "", fmt.Errorf("scripts/interop-venv: %w: %s", err, strings.TrimSpace(stderr.String()))
	}
	return strings.TrimSpace(stdout.String()), nil
})

// progressWriter forwards the installer's progress messages to stderr.
type progressWriter struct{}

func (progressWriter) Write(p []byte) (int, error) {
	if bytes.HasPrefix(p, []byte("mongostore: ")) {
		return os.Stderr.Write(p)
	}
	return len(p), nil
}

// pythonCommand returns a command that runs a program in the python directory without writing .pyc files.
func pythonCommand(ctx context.Context, python, program string, args ...string) *exec.Cmd {
	return exec.CommandContext(ctx, python, append([]string{"-B", filepath.Join("python", program)}, args...)...)
}

// harelProcess is a running harel_side.py, which serves one JSON request at a time. It exits when the test
// that started it ends, or when this process does.
type harelProcess struct {
	mu      sync.Mutex
	in      io.WriteCloser
	replies *json.Decoder
	kill    func()
}

// pythonTimeout is how long a request or Python program may run before it is killed.
const pythonTimeout = 2 * time.Minute

func startHarel(t *testing.T, python, uri, layout, mode string) *harelProcess {
	t.Helper()
	// Do not use t.Context(): it is canceled before the cleanup runs.
	cmd := pythonCommand(context.Background(), python, "harel_side.py", uri, layout, mode)
	in, err := cmd.StdinPipe()
	require.NoError(t, err)
	out, err := cmd.StdoutPipe()
	require.NoError(t, err)
	var log bytes.Buffer
	cmd.Stderr = &log
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = in.Close() // the process exits when stdin is closed
		kill := time.AfterFunc(pythonTimeout, func() { _ = cmd.Process.Kill() })
		defer kill.Stop()
		err := cmd.Wait()
		if t.Failed() || err != nil {
			t.Errorf("harel exited with error %v; stderr:\n%s", err, log.String())
		}
	})
	return &harelProcess{in: in, replies: json.NewDecoder(bufio.NewReader(out)), kill: func() { _ = cmd.Process.Kill() }}
}

// harelClient calls harel's store on one test's database.
type harelClient struct {
	process  *harelProcess
	database string
	t        *testing.T
}

// remoteError is a Python exception raised by harel.
type remoteError struct {
	Type, Message   string
	Expected, Found *int64
}

func (e *remoteError) Error() string { return e.Type + ": " + e.Message }

// tryCall sends one request. It returns a *remoteError if the operation raises an exception.
func (h *harelClient) tryCall(op string, args, result any) error {
	line, err := json.Marshal(map[string]any{"database": h.database, "op": op, "args": args})
	if err != nil {
		return err
	}
	var reply struct {
		Result json.RawMessage
		Error  *remoteError
	}
	if err := h.process.roundTrip(line, &reply); err != nil {
		return fmt.Errorf("%s: %w", op, err)
	}
	if reply.Error != nil {
		return reply.Error
	}
	if result == nil {
		return nil
	}
	return json.Unmarshal(reply.Result, result)
}

func (p *harelProcess) roundTrip(line []byte, reply any) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	hung := time.AfterFunc(pythonTimeout, p.kill)
	defer hung.Stop()
	if _, err := p.in.Write(append(line, '\n')); err != nil {
		return err
	}
	return p.replies.Decode(reply)
}

// call is like tryCall, but fails the test on error.
func (h *harelClient) call(op string, args, result any) {
	h.t.Helper()
	require.NoError(h.t, h.tryCall(op, args, result), op)
}

// damageLog collects the errors passed to Config.OnDamaged.
type damageLog struct {
	mu  sync.Mutex
	all []string
}

func (d *damageLog) add(e *mongostore.DamagedError) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.all = append(d.all, e.Error())
}

func (d *damageLog) requireNone(t *testing.T) {
	t.Helper()
	d.mu.Lock()
	defer d.mu.Unlock()
	require.Empty(t, d.all)
}
