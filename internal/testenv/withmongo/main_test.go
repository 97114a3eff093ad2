//go:build unix

package main

import (
	"bufio"
	"bytes"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/connstring"
	"go.uber.org/goleak"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// runMainEnv makes the test binary run withmongo's main.
const runMainEnv = "WITHMONGO_TEST"

func TestMain(m *testing.M) {
	if os.Getenv(runMainEnv) != "" {
		main()
	}
	goleak.VerifyTestMain(m)
}

// withmongoCommand returns a withmongo command that starts its own servers and uses its own temporary
// directory.
func withmongoCommand(t *testing.T, args ...string) (cmd *exec.Cmd, tmp string) {
	t.Helper()
	tmp = t.TempDir()
	cmd = exec.Command(os.Args[0], args...)
	cmd.Env = append(os.Environ(), runMainEnv+"=1", "TMPDIR="+tmp, mongod.EnvURI+"=", mongod.EnvRSURI+"=")
	return cmd, tmp
}

// requireCleanedUp waits until the server has stopped listening and the temporary directory is empty.
func requireCleanedUp(t *testing.T, uri, tmp string) {
	t.Helper()
	cs, err := connstring.Parse(uri)
	require.NoError(t, err)
	require.Eventually(t, func() bool {
		conn, err := net.DialTimeout("tcp", cs.Hosts[0], time.Second)
		if err == nil {
			_ = conn.Close()
			return false
		}
		left, err := os.ReadDir(tmp)
		return err == nil && len(left) == 0
	}, mongotest.Timeout, 10*time.Millisecond)
}

func TestPassesURIsAndReturnsExitCode(t *testing.T) {
	t.Parallel()
	cmd, tmp := withmongoCommand(t, "--", "sh", "-c", `echo "$MONGOSTORE_TEST_URI $MONGOSTORE_TEST_RS_URI"; exit 7`)
	out, err := cmd.Output()
	var exit *exec.ExitError
	require.ErrorAs(t, err, &exit)
	require.Equal(t, 7, exit.ExitCode(), "%s", exit.Stderr)
	uris := strings.Fields(string(out))
	require.Len(t, uris, 2)
	require.NotEqual(t, uris[0], uris[1])
	requireCleanedUp(t, uris[0], tmp)
	requireCleanedUp(t, uris[1], tmp)
}

func TestStartsOneServerOnly(t *testing.T) {
	t.Parallel()
	cmd, _ := withmongoCommand(t, "-only", "replicaset", "sh", "-c", `echo "$MONGOSTORE_TEST_URI,$MONGOSTORE_TEST_RS_URI"`)
	out, err := cmd.Output()
	require.NoError(t, err)
	require.True(t, bytes.HasPrefix(out, []byte(",mongodb://")), "%s", out)
}

func TestSignalsEndCommandAndServers(t *testing.T) {
	t.Parallel()
	for _, sig := range []syscall.Signal{syscall.SIGINT, syscall.SIGTERM, syscall.SIGKILL} {
		t.Run(sig.String(), func(t *testing.T) {
			t.Parallel()
			cmd, tmp := withmongoCommand(t, "-only", "standalone", "sh", "-c", `echo "$MONGOSTORE_TEST_URI $$"; exec sleep 600`)
			stdout, err := cmd.StdoutPipe()
			require.NoError(t, err)
			require.NoError(t, cmd.Start())
			line, err := bufio.NewReader(stdout).ReadString('\n')
			require.NoError(t, err)
			uri, number, _ := strings.Cut(strings.TrimSpace(line), " ")
			pid, err := strconv.Atoi(number)
			require.NoError(t, err)

			require.NoError(t, cmd.Process.Signal(sig))
			_ = cmd.Wait() // returns an error because of the signal
			if sig != syscall.SIGKILL {
				require.Equal(t, 128+int(sig), cmd.ProcessState.ExitCode())
			}
			require.Eventually(t, func() bool { return syscall.Kill(pid, 0) != nil }, mongotest.Timeout, 5*time.Millisecond)
			requireCleanedUp(t, uri, tmp)
		})
	}
}

func TestReportsUsageAndStartupErrors(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		args []string
		env  []string
		code int
		says string
	}{
		"NoCommand":      {nil, nil, 2, "usage: withmongo"},
		"UnknownServer":  {[]string{"-only", "five", "true"}, nil, 2, "usage: withmongo"},
		"UnknownCommand": {[]string{"-only", "standalone", "no-such-command"}, nil, 127, "no-such-command"},
		"NoServer": {[]string{"true"}, []string{"PATH=", "HOME=" + t.TempDir(), "XDG_CACHE_HOME=", mongod.EnvServer + "=path"}, 1,
			"no MongoDB server: install Docker"},
		"UnknownSource": {[]string{"true"}, []string{mongod.EnvServer + "=cloud"}, 1, `"cloud" must be one of uri, docker, path, conda`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cmd, _ := withmongoCommand(t, tc.args...)
			cmd.Env = append(cmd.Env, tc.env...)
			out, err := cmd.CombinedOutput()
			require.Error(t, err)
			require.Equal(t, tc.code, cmd.ProcessState.ExitCode(), "%s", out)
			require.Contains(t, string(out), tc.says)
		})
	}
}

func TestSignalInterruptsWaitForHungDockerEngine(t *testing.T) {
	t.Parallel()
	engine, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	require.NoError(t, err)
	defer func() { _ = engine.Close() }()
	require.NoError(t, engine.SetDeadline(time.Now().Add(mongotest.Timeout)))
	cmd, tmp := withmongoCommand(t, "true")
	cmd.Env = append(cmd.Env, "HOME="+tmp, "DOCKER_HOST=tcp://"+engine.Addr().String(), mongod.EnvServer+"=docker")
	require.NoError(t, cmd.Start())
	conn, err := engine.Accept()
	require.NoError(t, err)
	defer func() { _ = conn.Close() }()
	defer time.AfterFunc(mongotest.Timeout, func() { _ = cmd.Process.Kill() }).Stop()
	require.NoError(t, cmd.Process.Signal(syscall.SIGINT))
	require.EqualError(t, cmd.Wait(), "exit status 130")
}
