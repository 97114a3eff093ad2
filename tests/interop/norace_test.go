//go:build !race

package interop

// raceFlag is empty because the tests are built without the race detector.
var raceFlag []string
