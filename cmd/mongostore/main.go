package main

import (
	"context"
	"io"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second Ctrl-C terminates the process immediately
	env := processEnvironment{
		stdin: os.Stdin, stdout: os.Stdout, stderr: os.Stderr, stdinIsTerminal: isTerminal(os.Stdin), stderrIsTerminal: isTerminal(os.Stderr),
		getenv: os.Getenv, setVariables: map[string]bool{}, now: time.Now,
	}
	for _, name := range storeFlagVariables {
		_, env.setVariables[name] = os.LookupEnv(name)
	}
	if isTerminal(os.Stdout) {
		env.terminalColumns = terminalWidth(os.Getenv("COLUMNS"))
	}
	os.Exit(run(ctx, env, os.Args[1:]))
}

// processEnvironment holds the standard streams, environment variables and clock. Tests replace them.
type processEnvironment struct {
	stdin            io.Reader
	stdout, stderr   io.Writer
	stdinIsTerminal  bool
	terminalColumns  int  // 0 if stdout is not a terminal, which disables truncation
	stderrIsTerminal bool // progress is shown only on a terminal
	getenv           func(string) string
	setVariables     map[string]bool // which of storeFlagVariables are set, even to an empty value
	now              func() time.Time
}

func isTerminal(f *os.File) bool {
	info, err := f.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0
}

// terminalWidth parses the value of $COLUMNS. It returns 80 if the value is invalid or below 40.
func terminalWidth(value string) int {
	if n, err := strconv.Atoi(value); err == nil && n >= 40 {
		return n
	}
	return 80
}

func run(ctx context.Context, env processEnvironment, args []string) int {
	a := &app{processEnvironment: env}
	defer a.disconnect()
	return a.reportError(a.runCommandLine(ctx, args))
}
