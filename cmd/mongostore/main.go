// Mongostore is a command-line tool for operators of applications that use package mongostore or package
// outbox. It diagnoses problems, lists pending and failing work, and requeues dead letters.
//
//	go install ./cmd/mongostore
//	mongostore help
//
// See docs/command.md for examples, exit codes and the fields of -json.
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
	w := environment{out: os.Stdout, err: os.Stderr, errIsTerminal: isTerminal(os.Stderr), getenv: os.Getenv, now: time.Now}
	if isTerminal(os.Stdout) {
		w.width = terminalWidth(os.Getenv("COLUMNS"))
	}
	os.Exit(run(ctx, w, os.Args[1:]))
}

// environment holds the process's output streams, variables and clock, so tests can replace them.
type environment struct {
	out, err      io.Writer
	width         int  // columns of stdout; 0 if stdout is not a terminal, which disables truncation
	errIsTerminal bool // progress is shown only if stderr is a terminal
	getenv        func(string) string
	now           func() time.Time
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

// run runs the program and returns its exit code.
func run(ctx context.Context, w environment, args []string) int {
	a := &app{environment: w}
	defer a.disconnect()
	return a.reportError(a.run(ctx, args))
}
