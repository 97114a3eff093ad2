package main

import (
	"bufio"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The kernel stops a process that reads its terminal from a background process group. Like an interactive shell, the
// command ignores SIGTERM.
func TestInteractiveCommandReadsTheTerminalAndEndsOnSIGTERM(t *testing.T) {
	t.Parallel()
	keyboard, terminal := openTerminal(t)
	const script = `trap "" TERM; read -r line; echo "$line $MONGOSTORE_TEST_URI"; read -r line`
	cmd, tmp := withmongoCommand(t, "-only", "standalone", "-interactive", "sh", "-c", script)
	cmd.Stdin, cmd.SysProcAttr = terminal, &syscall.SysProcAttr{Setsid: true, Setctty: true}
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Process.Kill() })
	printed, ended := make(chan string, 1), make(chan error, 1)
	go func() {
		line, _ := bufio.NewReader(stdout).ReadString('\n')
		printed <- strings.TrimSpace(line)
		ended <- cmd.Wait()
	}()

	_, err = keyboard.WriteString("typed\n")
	require.NoError(t, err)
	uri, found := strings.CutPrefix(mongotest.Receive(t, printed), "typed ")
	require.True(t, found, uri)
	require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
	require.EqualError(t, mongotest.Receive(t, ended), "exit status 129")
	requireCleanedUp(t, uri, tmp)
}

// openTerminal returns both ends of a new pseudo-terminal.
func openTerminal(t *testing.T) (keyboard, terminal *os.File) {
	t.Helper()
	open := func(name string) *os.File {
		f, err := os.OpenFile(name, os.O_RDWR|syscall.O_NOCTTY, 0)
		require.NoError(t, err)
		t.Cleanup(func() { _ = f.Close() })
		return f
	}
	keyboard = open("/dev/ptmx")
	var number uint32 // zero unlocks the terminal; the second request stores its number
	for _, request := range []uintptr{syscall.TIOCSPTLCK, syscall.TIOCGPTN} {
		_, _, errno := syscall.Syscall(syscall.SYS_IOCTL, keyboard.Fd(), request, uintptr(unsafe.Pointer(&number)))
		require.Zero(t, errno)
	}
	return keyboard, open(fmt.Sprint("/dev/pts/", number))
}
