package mongod

import (
	"os"
	"os/exec"

	"github.com/execstore/mongostore/internal/testenv/onexit"
)

// RunOnExit arranges for a command to run after this process exits, even if it is killed. Calling release
// cancels the command. The watchdog that starts the command is a second process of this program.
func RunOnExit(name string, args ...string) (release func(), err error) {
	path, err := exec.LookPath(name)
	if err != nil {
		return nil, err
	}
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	cmd := &exec.Cmd{Path: self, Args: append([]string{onexit.Name, path}, args...), Env: append(os.Environ(), onexit.Env+"=1")}
	detach(cmd)
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	livePipes.Store(stdin, nil)
	return func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
		livePipes.Delete(stdin)
	}, nil
}
