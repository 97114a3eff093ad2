package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
)

// Some benchmarks need separate processes. This program re-executes itself with a role in the environment,
// and exchanges lines of text with the child.

const (
	envChildRole = "MONGOSTORE_BENCH_CHILD"
	envChildTask = "MONGOSTORE_BENCH_TASK"
)

// childTask tells a child process which server, database and execution to use.
type childTask struct {
	URI, Topology, Database, ID string
}

func (t childTask) connect() (*testbed, error) { return newTestbed(t.Topology, t.URI) }

func runChild(ctx context.Context, role string) error {
	var work childTask
	if err := json.Unmarshal([]byte(os.Getenv(envChildTask)), &work); err != nil {
		return err
	}
	switch role {
	case "hop":
		return runHopChild(ctx, work, os.Stdin, os.Stdout)
	case "drain":
		return runDrainChild(ctx, work, os.Stdout)
	}
	return fmt.Errorf("unknown child process role %q", role)
}

type childProcess struct {
	cmd *exec.Cmd
	in  io.WriteCloser
	out *bufio.Reader
}

func startChild(ctx context.Context, role string, work childTask) (*childProcess, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	text, err := json.Marshal(work)
	if err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(ctx, self)
	cmd.Env = append(os.Environ(), envChildRole+"="+role, envChildTask+"="+string(text))
	cmd.Stderr = os.Stderr
	in, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	return &childProcess{cmd: cmd, in: in, out: bufio.NewReader(out)}, cmd.Start()
}

// request sends a line to the child and returns the reply.
func (c *childProcess) request(line string) (string, error) {
	if _, err := fmt.Fprintln(c.in, line); err != nil {
		return "", err
	}
	return c.readLine()
}

func (c *childProcess) readLine() (string, error) {
	answer, err := c.out.ReadString('\n')
	return strings.TrimSpace(answer), err
}

// stop closes the child's standard input and waits for the child to exit.
func (c *childProcess) stop() error {
	_ = c.in.Close() // the child may have exited already
	return c.cmd.Wait()
}
