// Rerun runs the tests that an earlier run has left to a later one.
//
//	rerun PREFIX EARLIER LATER COMMAND [ARGUMENT...]
//
// EARLIER has the events of go test -json. Rerun selects the tests that logged a line with PREFIX there, and runs COMMAND with a
// -run flag and the packages for them. COMMAND must write its events to LATER. Rerun fails if COMMAND fails, if a test logs
// PREFIX again, or if a selected test did not start, as happens if its name differs between the runs.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
)

func main() {
	if len(os.Args) < 5 {
		fmt.Fprintln(os.Stderr, "usage: rerun PREFIX EARLIER LATER COMMAND [ARGUMENT...]")
		os.Exit(2)
	}
	if err := rerun(os.Args[1], os.Args[2], os.Args[3], os.Args[4:]); err != nil {
		fmt.Fprintln(os.Stderr, "rerun:", err)
		os.Exit(1)
	}
}

type test struct{ Package, Test string }

type event struct {
	test
	Action, Output string
}

func rerun(prefix, earlier, later string, command []string) error {
	logLine := regexp.MustCompile(`^ +\S+\.go:\d+: ` + regexp.QuoteMeta(prefix))
	hasPrefix := func(e event) bool { return logLine.MatchString(e.Output) }
	selected, err := readTests(earlier, hasPrefix)
	if err != nil {
		return err
	}
	// The events of a former run must not pass for those of this one.
	if err := os.WriteFile(later, nil, 0o644); err != nil || len(selected) == 0 {
		return err
	}
	cmd := exec.Command(command[0], slices.Concat(command[1:], []string{"-run", runPattern(selected)}, packagesOf(selected))...)
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr
	if err := cmd.Run(); err != nil {
		return err
	}
	started, err := readTests(later, func(e event) bool { return e.Action == "run" })
	if err != nil {
		return err
	}
	leftAgain, err := readTests(later, hasPrefix)
	if err != nil {
		return err
	}
	maps.DeleteFunc(selected, func(t test, _ bool) bool { return started[t] })
	maps.Copy(selected, leftAgain)
	if len(selected) > 0 {
		return fmt.Errorf("these tests of %s did not run: %v", earlier, slices.Collect(maps.Keys(selected)))
	}
	return nil
}

// readTests returns the tests that have a matching event in file.
func readTests(file string, matches func(event) bool) (map[test]bool, error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	tests := map[test]bool{}
	for events := json.NewDecoder(f); ; {
		var e event
		if err := events.Decode(&e); errors.Is(err, io.EOF) {
			return tests, nil
		} else if err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
		if e.Test != "" && matches(e) {
			tests[e.test] = true
		}
	}
}

// runPattern returns a value for -run that selects the tests and their subtests. It has one alternative for each parent,
// because go test compiles every alternative again for each test.
func runPattern(tests map[test]bool) string {
	namesByParent := map[string][]string{}
	for t := range tests {
		path := strings.Split(t.Test, "/")
		parent := ""
		for _, name := range path[:len(path)-1] {
			parent += "^" + regexp.QuoteMeta(name) + "$/"
		}
		namesByParent[parent] = append(namesByParent[parent], regexp.QuoteMeta(path[len(path)-1]))
	}
	var alternatives []string
	for parent, names := range namesByParent {
		slices.Sort(names)
		alternatives = append(alternatives, parent+"^("+strings.Join(slices.Compact(names), "|")+")$")
	}
	slices.Sort(alternatives)
	return strings.Join(alternatives, "|")
}

// packagesOf returns the packages with the most tests first, so that none is left running alone at the end.
func packagesOf(tests map[test]bool) []string {
	counts := map[string]int{}
	for t := range tests {
		counts[t.Package]++
	}
	packages := slices.Sorted(maps.Keys(counts))
	slices.SortStableFunc(packages, func(a, b string) int { return counts[b] - counts[a] })
	return packages
}
