package harness

import (
	"fmt"
	"io"
	"slices"
)

// Check is the result of one consistency check.
type Check struct {
	Summary  string
	Failures []string // empty if the check passed
}

// Failf records a failure of the check.
func (c *Check) Failf(format string, args ...any) {
	c.Failures = append(c.Failures, fmt.Sprintf(format, args...))
}

// PrintChecks prints the results, and reports whether all checks passed.
func PrintChecks(out io.Writer, checks []Check) bool {
	const maxShown = 5
	passed := true
	for _, c := range checks {
		status := "ok  "
		if len(c.Failures) > 0 {
			passed = false
			status = "FAIL"
		}
		fmt.Fprintf(out, "  %s %s\n", status, c.Summary)
		slices.Sort(c.Failures)
		for i, failure := range c.Failures {
			if i == maxShown {
				fmt.Fprintf(out, "         and %d more\n", len(c.Failures)-maxShown)
				break
			}
			fmt.Fprintf(out, "         %s\n", failure)
		}
	}
	return passed
}
