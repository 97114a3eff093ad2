//go:build unix

package main

import (
	"os"
	"os/exec"
	"strconv"
	"syscall"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

var stopSignals = []os.Signal{syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGQUIT}

// processGroup is the command and its descendants. They run in a separate process group, so that each
// receives a Ctrl-C exactly once, forwarded by withmongo. An interactive command starts in the group of withmongo, which
// has the terminal.
type processGroup struct {
	target  int    // for kill: the negated ID of the group, or the ID of an interactive command
	release func() // cancels the kill of the group on withmongo's exit
}

// startGateScript delays the command until withmongo has arranged to kill it on exit.
const startGateScript = `read -r _ <&3 || exit; exec "$@" 3<&-`

func startGroup(cmd *exec.Cmd, interactive bool) (*processGroup, error) {
	cmd.Args = append([]string{"/bin/sh", "-c", startGateScript, "withmongo"}, cmd.Args...)
	cmd.Path = "/bin/sh"
	cmd.Err = nil // the shell reports a missing command
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: !interactive}
	gateReader, gateWriter, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer func() {
		_ = gateReader.Close()
		_ = gateWriter.Close()
	}()
	cmd.ExtraFiles = []*os.File{gateReader}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	g := &processGroup{target: -cmd.Process.Pid}
	lastSignal := "KILL"
	if interactive {
		g.target = cmd.Process.Pid
		lastSignal = "HUP" // which a shell passes on to its jobs
	}
	g.release, err = mongod.RunOnExit("/bin/sh", "-c", `kill -s "$1" -- "$2"`, "sh", lastSignal, strconv.Itoa(g.target))
	if err != nil {
		_ = gateWriter.Close() // closing the pipe makes the shell exit without running the command
		_ = cmd.Wait()
		return nil, err
	}
	_, err = gateWriter.WriteString("go\n")
	return g, err
}

func (g *processGroup) signal(sig os.Signal) {
	if g.target > 0 && sig == syscall.SIGTERM {
		sig = syscall.SIGHUP // an interactive shell ignores SIGTERM
	}
	_ = syscall.Kill(g.target, sig.(syscall.Signal)) // fails if the group has already exited
}

func signalCode(sig os.Signal) int { return 128 + int(sig.(syscall.Signal)) }

// statusCode returns the command's exit code or, like a shell, 128 plus the number of the signal that killed
// it.
func statusCode(exit *exec.ExitError) int {
	if status, ok := exit.Sys().(syscall.WaitStatus); ok && status.Signaled() {
		return signalCode(status.Signal())
	}
	return exit.ExitCode()
}
