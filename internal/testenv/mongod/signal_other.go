//go:build !unix

package mongod

import (
	"errors"
	"os/exec"
)

// Supported reports whether this platform can run a supervised mongod.
const Supported = false

var errUnsupported = errors.New("running a local mongod is supported only on Unix")

func detach(*exec.Cmd) {}

func killProcess(int) error   { return errUnsupported }
func pauseProcess(int) error  { return errUnsupported }
func resumeProcess(int) error { return errUnsupported }
