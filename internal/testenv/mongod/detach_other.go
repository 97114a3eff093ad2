//go:build !unix && !windows

package mongod

import "os/exec"

func detach(*exec.Cmd) {}
