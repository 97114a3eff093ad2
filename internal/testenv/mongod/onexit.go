package mongod

import (
	"io"
	"os/exec"
)

// RunOnExit arranges for command to run after this process exits, even if it is killed. Calling release
// cancels the command.
func RunOnExit(command ...string) (release func(), err error) {
	const script = `read -r word; [ "$word" = release ] || exec "$@"`
	cmd := exec.Command("/bin/sh", append([]string{"-c", script, "mongostore-on-death"}, command...)...)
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
		livePipes.Delete(stdin)
		_, _ = io.WriteString(stdin, "release\n")
		_ = cmd.Wait()
	}, nil
}
