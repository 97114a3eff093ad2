package mongod

import (
	_ "embed"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"time"
)

//go:embed supervisor.sh
var supervisorScript string

// supervisorShell is the shell process that runs supervisor.sh. It uses no goroutine, so a mongod that runs
// until this process exits does not fail goroutine leak checks.
type supervisorShell struct {
	cmd      *exec.Cmd
	stdin    io.WriteCloser
	stdout   *os.File
	buffered string // output that was read from stdout but not yet returned by readLine
}

// livePipes keeps the stdin pipes of the supervisors and watchdogs reachable. Otherwise the garbage collector would
// close a pipe, and its reader would conclude that this process has exited.
var livePipes sync.Map

// start starts the shell, which creates dir and runs command on each call of spawn.
func (s *supervisorShell) start(dir string, command []string) error {
	s.cmd = exec.Command("/bin/sh", append([]string{"-c", supervisorScript, "mongostore-mongod", dir}, command...)...)
	detach(s.cmd) // Ctrl-C must not reach the shell, which cleans up when its stdin closes
	stdin, err := s.cmd.StdinPipe()
	if err != nil {
		return err
	}
	stdout, out, err := os.Pipe()
	if err != nil {
		return err
	}
	defer func() { _ = out.Close() }() // the shell has its own copy of the descriptor
	s.cmd.Stdout = out
	if err := s.cmd.Start(); err != nil {
		_ = stdout.Close()
		return err
	}
	s.stdin = stdin
	s.stdout = stdout
	livePipes.Store(stdin, nil)
	return nil
}

// spawn asks the shell to run the command and returns the command's PID.
func (s *supervisorShell) spawn() (int, error) {
	if _, err := io.WriteString(s.stdin, "start\n"); err != nil {
		return 0, err
	}
	line, err := s.readLine(10 * time.Second)
	if err != nil {
		return 0, err
	}
	pid, found := strings.CutPrefix(line, "up ")
	if !found {
		return 0, fmt.Errorf("unexpected supervisor output %q", line)
	}
	return strconv.Atoi(pid)
}

// hasExited reports whether the command has exited or exits within wait.
func (s *supervisorShell) hasExited(wait time.Duration) bool {
	line, err := s.readLine(max(wait, time.Millisecond)) // a read with an expired deadline returns no data
	if err != nil {
		return errors.Is(err, io.EOF) // EOF means that the shell itself has exited
	}
	return strings.HasPrefix(line, "exit ")
}

// readLine returns the shell's next line of output, or an error if none arrives within wait.
func (s *supervisorShell) readLine(wait time.Duration) (string, error) {
	if err := s.stdout.SetReadDeadline(time.Now().Add(wait)); err != nil {
		return "", err
	}
	buf := make([]byte, 64)
	for {
		line, rest, found := strings.Cut(s.buffered, "\n")
		if found {
			s.buffered = rest
			return line, nil
		}
		n, err := s.stdout.Read(buf)
		s.buffered += string(buf[:n])
		if err != nil {
			return "", err
		}
	}
}

// shutdown closes the shell's stdin and waits until the shell has killed the command and removed its
// directory.
func (s *supervisorShell) shutdown() {
	livePipes.Delete(s.stdin)
	_ = s.stdin.Close()
	_ = s.cmd.Wait()
	_ = s.stdout.Close()
}
