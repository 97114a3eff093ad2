//go:build !unix

package mongotest

import "syscall"

const pauseSignal, resumeSignal = syscall.Signal(-1), syscall.Signal(-1) // sending them returns an error

var childAttributes *syscall.SysProcAttr
