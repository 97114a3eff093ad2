package mongotest

import (
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// EnvSeed names the variable that repeats the random choices of a test.
const EnvSeed = "MONGOSTORE_TEST_SEED"

// EnvInt returns the integer in an environment variable, or fallback if the variable is empty.
func EnvInt(tb testing.TB, name string, fallback int) int {
	tb.Helper()
	return parseEnv(tb, name, fallback, strconv.Atoi)
}

// Duration returns MONGOSTORE_TEST_DURATION, or fallback if the variable is empty.
func Duration(tb testing.TB, fallback time.Duration) time.Duration {
	tb.Helper()
	return parseEnv(tb, "MONGOSTORE_TEST_DURATION", fallback, time.ParseDuration)
}

// Seed logs and returns the seed of a test's random choices: the value of [EnvSeed], or else a random one.
func Seed(tb testing.TB) uint64 {
	tb.Helper()
	return SeedOr(tb, uint64(rand.Uint32()))
}

// SeedOr is like [Seed], but uses fallback instead of a random seed.
func SeedOr(tb testing.TB, fallback uint64) uint64 {
	tb.Helper()
	seed := parseEnv(tb, EnvSeed, fallback, func(text string) (uint64, error) { return strconv.ParseUint(text, 10, 64) })
	tb.Logf("%s=%d", EnvSeed, seed)
	return seed
}

func parseEnv[T any](tb testing.TB, name string, fallback T, parse func(string) (T, error)) T {
	tb.Helper()
	text := strings.TrimSpace(os.Getenv(name))
	if text == "" {
		return fallback
	}
	v, err := parse(text)
	require.NoError(tb, err, name)
	return v
}
