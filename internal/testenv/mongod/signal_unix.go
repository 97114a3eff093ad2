//go:build unix

package mongod

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"syscall"
	"time"
)

// Supported reports whether this platform can run a supervised mongod.
const Supported = true

func detach(cmd *exec.Cmd) { cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} }

func killProcess(pid int) error   { return syscall.Kill(pid, syscall.SIGKILL) }
func resumeProcess(pid int) error { return syscall.Kill(pid, syscall.SIGCONT) }

// pauseProcess sends SIGSTOP and waits until all threads have stopped. The signal is asynchronous, so the
// server could otherwise still run one more command.
func pauseProcess(pid int) error {
	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		return err
	}
	for deadline := time.Now().Add(10 * time.Second); time.Now().Before(deadline); time.Sleep(time.Millisecond) {
		stopped, err := isStopped(pid)
		if stopped || err != nil {
			return err
		}
	}
	return errors.New("process did not stop after SIGSTOP")
}

// isStopped reports whether all threads of the process are stopped. It reads /proc, or runs ps if there is no
// /proc.
func isStopped(pid int) (bool, error) {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid))
	for _, thread := range threads {
		stat, err := os.ReadFile(thread)
		if err != nil {
			continue // the thread has exited
		}
		state := stat[bytes.LastIndexByte(stat, ')')+1:] // the state follows the command name, which may contain ')'
		if !bytes.HasPrefix(state, []byte(" T")) {
			return false, nil
		}
	}
	if threads != nil {
		return true, nil
	}
	out, err := exec.Command("ps", "-o", "stat=", "-p", strconv.Itoa(pid)).Output()
	return bytes.HasPrefix(bytes.TrimSpace(out), []byte("T")), err
}
