package main

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The kernel stops a process that reads its terminal from a background process group.
func TestInteractiveCommandReadsTheTerminal(t *testing.T) {
	t.Parallel()
	keyboard, terminal := openTerminal(t)
	cmd, tmp := withmongoCommand(t, "-only", "standalone", "-interactive", "sh", "-c", `read -r line; echo "$line $MONGOSTORE_TEST_URI"`)
	var out strings.Builder
	cmd.Stdin, cmd.Stdout = terminal, &out
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Process.Kill() })
	_, err := keyboard.WriteString("typed\n")
	require.NoError(t, err)

	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	require.NoError(t, mongotest.Receive(t, ended))
	uri, found := strings.CutPrefix(strings.TrimSpace(out.String()), "typed ")
	require.True(t, found, out.String())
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
