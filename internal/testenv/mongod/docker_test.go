package mongod

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// fakeAddrEnv holds the address that the fake docker command reports for a container.
const fakeAddrEnv = "MONGOD_TEST_CONTAINER_ADDR"

// A copy of the test binary that is named docker acts as that command, and logs its arguments next to itself.
func init() {
	program, _ := os.Executable()
	if strings.TrimSuffix(filepath.Base(program), ".exe") != "docker" {
		return
	}
	log, _ := os.OpenFile(filepath.Join(filepath.Dir(program), "calls"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o644)
	fmt.Fprintln(log, strings.Join(os.Args[1:], " "))
	fmt.Println(os.Getenv(fakeAddrEnv))
	os.Exit(0)
}

// installFakeDocker returns a directory with the fake docker command. It must not be called from a parallel test, because
// a process that is forked during the copy would keep the file open for writing, and so make it impossible to execute.
func installFakeDocker(t *testing.T) string {
	t.Helper()
	binary, err := os.ReadFile(os.Args[0])
	require.NoError(t, err)
	dir, name := t.TempDir(), "docker"
	if strings.HasSuffix(os.Args[0], ".exe") {
		name += ".exe"
	}
	require.NoError(t, os.WriteFile(filepath.Join(dir, name), binary, 0o755))
	return dir
}

// commandWithoutShell returns a command that cannot execute /bin/sh, if the system allows a mount namespace.
func commandWithoutShell(t *testing.T, command ...string) *exec.Cmd {
	t.Helper()
	hide := []string{"--map-root-user", "--mount", "/bin/sh", "-c", `/bin/mount --bind /dev/null /bin/sh && exec "$@"`, "sh"}
	if err := exec.Command("unshare", append(hide, "/bin/true")...).Run(); err != nil {
		t.Logf("cannot hide /bin/sh: %v", err)
		return exec.Command(command[0], command[1:]...)
	}
	return exec.Command("unshare", append(hide, command...)...)
}

func TestContainerIsRemovedAfterKillWithoutShell(t *testing.T) {
	if os.Getenv(fakeAddrEnv) != "" {
		_, err := FromDockerCommand.Open(t.Context(), StandaloneServer, OpenOptions{})
		t.Fatal(err) // the process is killed while it waits for the server
	}
	server, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	dir := installFakeDocker(t)
	var output strings.Builder
	owner := commandWithoutShell(t, os.Args[0], "-test.run", "^"+t.Name()+"$")
	owner.Env = append(os.Environ(), "PATH="+dir, fakeAddrEnv+"="+server.Addr().String())
	owner.Stdout, owner.Stderr = &output, &output
	require.NoError(t, owner.Start())
	go func() { _, _ = owner.Wait(), server.Close() }()
	conn, err := server.Accept()
	if err != nil {
		t.Fatalf("the process exited before it connected:\n%s", &output)
	}
	defer func() { _ = conn.Close() }()

	readCalls := func() string {
		calls, _ := os.ReadFile(filepath.Join(dir, "calls"))
		return string(calls)
	}
	before := readCalls()
	require.NoError(t, owner.Process.Kill())
	require.NotContains(t, before, "rm --force")
	removal := "rm --force --volumes " + regexp.MustCompile(`mongostore-mongod-\S+`).FindString(before) + "\n"
	require.Eventually(t, func() bool { return readCalls() == before+removal }, 2*time.Minute, 5*time.Millisecond)
}
