// Package netns runs a test on several hosts, which are network namespaces of one Linux machine. [Isolate] repeats the test
// in namespaces that have no route to the machine's network. There, [New] creates the hosts, and drops packets between them.
// The kernel removes all processes, interfaces, rules and files when the repeated test ends.
package netns

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"testing"
)

// MemoryDir is a directory in memory. An isolated test has its own, which is empty at first.
const MemoryDir = "/dev/shm"

const envIsolated = "MONGOSTORE_TEST_ISOLATED"

// isolation runs a command as the first process of new namespaces. Its end, or that of its caller, kills all other processes.
var isolation = []string{"setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"}

// IsIsolated reports whether [Isolate] has started this process.
func IsIsolated() bool { return os.Getenv(envIsolated) != "" && os.Getpid() == 1 }

// Require skips the test if it could not create hosts.
func Require(tb testing.TB) {
	tb.Helper()
	if runtime.GOOS != "linux" || os.Geteuid() != 0 {
		tb.Skip("network namespaces need Linux and root")
	}
	for _, tool := range []string{"setpriv", "unshare", "nsenter", "mount", "ip", "nft"} {
		if _, err := exec.LookPath(tool); err != nil {
			tb.Skipf("network namespaces need util-linux, iproute2 and nftables: %v", err)
		}
	}
	const probe = "ip link add name probe type bridge && ip link add name left type veth peer name right && nft add table inet probe"
	if err := run("", slices.Concat(isolation, []string{"sh", "-c", probe})...); err != nil {
		tb.Skipf("cannot create network namespaces: %v", err)
	}
}

// Isolate runs a top-level test of this binary in new namespaces, with env added to its environment. It copies the output to
// log, and also returns it. The error is not nil if that test fails.
func Isolate(tb testing.TB, test string, log io.Writer, env ...string) (output string, err error) {
	const mountAndRun = `mount -t tmpfs tmpfs ` + MemoryDir + ` && exec "$0" "$@"`
	args := slices.Concat(isolation[1:], []string{"sh", "-c", mountAndRun, os.Args[0], "-test.v", "-test.run", "^" + test + "$"})
	cmd := exec.CommandContext(tb.Context(), isolation[0], args...)
	cmd.Env = slices.Concat(os.Environ(), env, []string{envIsolated + "=1", "TMPDIR=" + MemoryDir})
	var out bytes.Buffer
	cmd.Stdout = io.MultiWriter(&out, log)
	cmd.Stderr = cmd.Stdout
	runtime.LockOSThread() // the kernel kills the command when the thread that has started it ends
	defer runtime.UnlockOSThread()
	err = cmd.Run()
	return out.String(), err
}

func run(input string, command ...string) error {
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Stdin = strings.NewReader(input)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", strings.Join(command, " "), err, bytes.TrimSpace(out))
	}
	return nil
}
