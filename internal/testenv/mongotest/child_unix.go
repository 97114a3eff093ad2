//go:build unix

package mongotest

import "syscall"

const pauseSignal, resumeSignal = syscall.SIGSTOP, syscall.SIGCONT

// In its own process group, a paused child gets SIGHUP if the test is killed.
var childAttributes = &syscall.SysProcAttr{Setpgid: true}
