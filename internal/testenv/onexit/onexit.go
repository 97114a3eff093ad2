// Package onexit lets any program that imports it act as the watchdog process of mongod.RunOnExit, so that
// the cleanup needs no shell.
//
// A watchdog never returns from this package's initialization. The package imports only os, so that Go initializes it
// before the packages of a user's test that use, for example, log, net or testing.
package onexit

import "os"

const (
	// Env makes a program wait for the end of its stdin, start the command in its arguments, and exit.
	Env = "MONGOSTORE_TEST_WATCHDOG"
	// Name is the name of a watchdog process. It differs from the program's, so that pkill does not kill both.
	Name = "mongostore-exit"
)

func init() {
	if os.Getenv(Env) == "" {
		return
	}
	_ = os.Unsetenv(Env)
	_ = os.WriteFile("/proc/self/comm", []byte(Name), 0) // Linux takes the name from the executable file
	_, _ = os.Stdin.Read(make([]byte, 1))                // the parent never writes
	// Do not wait for the command: go test is about to delete the executable, which Windows forbids while it runs.
	if _, err := os.StartProcess(os.Args[1], os.Args[1:], &os.ProcAttr{Files: []*os.File{os.Stdin, os.Stdout, os.Stderr}}); err != nil {
		os.Exit(1)
	}
	os.Exit(0)
}
