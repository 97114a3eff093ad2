//go:build !unix

package main

import (
	"os"
	"os/exec"
)

var stopSignals = []os.Signal{os.Interrupt}

type processGroup struct{ release func() }

func startGroup(cmd *exec.Cmd, _ bool) (*processGroup, error) {
	return &processGroup{release: func() {}}, cmd.Start()
}

// signal does nothing, because the console also delivers Ctrl-C to the command.
func (g *processGroup) signal(os.Signal) {}

func signalCode(os.Signal) int { return 1 }

func statusCode(exit *exec.ExitError) int { return exit.ExitCode() }
