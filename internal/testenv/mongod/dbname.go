package mongod

import (
	"fmt"
	"math/rand/v2"
	"strings"
)

// DatabaseName returns a unique database name derived from a test name. The name has at most 63 bytes and is
// lower case, because MongoDB rejects names that differ only in case.
func DatabaseName(test string) string {
	clean := strings.Map(func(r rune) rune {
		if r >= 'a' && r <= 'z' || r >= '0' && r <= '9' {
			return r
		}
		return '_'
	}, strings.ToLower(test))
	return fmt.Sprintf("t_%s_%012x", clean[:min(len(clean), 48)], rand.Uint64()>>16)
}
