package mongod

import (
	"os/exec"
	"syscall"
)

// detach gives cmd a hidden console of its own, so that neither Ctrl-C nor closing the terminal ends it.
func detach(cmd *exec.Cmd) {
	const createNoWindow = 0x08000000
	cmd.SysProcAttr = &syscall.SysProcAttr{CreationFlags: createNoWindow}
}
