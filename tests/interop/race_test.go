//go:build race

package interop

// raceFlag builds the bridge with the race detector, like the tests.
var raceFlag = []string{"-race"}
