//go:build unix

package mongotest

import "syscall"

const (
	pauseSignal  = syscall.SIGSTOP
	resumeSignal = syscall.SIGCONT
)

// In its own process group, a paused child gets SIGHUP if the test is killed.
var childAttributes = &syscall.SysProcAttr{Setpgid: true}
