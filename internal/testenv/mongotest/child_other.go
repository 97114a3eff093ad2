//go:build !unix

package mongotest

import "syscall"

// Sending these signals returns an error.
const (
	pauseSignal  = syscall.Signal(-1)
	resumeSignal = syscall.Signal(-1)
)

var childAttributes *syscall.SysProcAttr
