package runner_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/runner"
)

const day = 24 * time.Hour

// TestWhenADeliveryIsGivenUp: by attempts where a program has set them or the backoff, else by time.
func TestWhenADeliveryIsGivenUp(t *testing.T) {
	t.Parallel()
	second := func(int) time.Duration { return time.Second }
	for name, c := range map[string]struct {
		patience runner.Patience
		attempts int
		failing  time.Duration
		givesUp  bool
	}{
		"by default, after six days":                  {runner.NewPatience(0, 0, nil), 5000, 6 * day, false},
		"by default, after seven":                     {runner.NewPatience(0, 0, nil), 10, 7 * day, true},
		"by default, the relays were away themselves": {runner.NewPatience(0, 0, nil), 9, 30 * day, false},
		"attempts are set":                            {runner.NewPatience(3, 0, nil), 3, 0, true},
		"attempts are set, the clock went back":       {runner.NewPatience(3, 0, nil), 3, -day, true},
		"attempts are set, and not reached":           {runner.NewPatience(3, 0, nil), 2, 30 * day, false},
		"a backoff is set":                            {runner.NewPatience(0, 0, second), 10, 0, true},
		"any number of attempts":                      {runner.NewPatience(-1, 0, nil), 5000, 30 * day, false},
		"a time is set, and not reached":              {runner.NewPatience(3, day, second), 5000, day - 1, false},
		"a time is set":                               {runner.NewPatience(3, day, second), 3, day, true},
		"for ever":                                    {runner.NewPatience(0, -1, nil), 5000, 300 * day, false},
	} {
		require.Equal(t, c.givesUp, c.patience.GivesUp(c.attempts, c.failing), name)
	}
}

// TestWhenADeliveryIsNotTriedAgain: after too many deaths in a row, and where attempts alone count
// after too many of those.
func TestWhenADeliveryIsNotTriedAgain(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		patience         runner.Patience
		attempts, deaths int
		exhausted        bool
	}{
		"by default, one death after many errors": {runner.NewPatience(0, 0, nil), 300, 1, false},
		"by default, ten deaths":                  {runner.NewPatience(0, 0, nil), 10, 10, true},
		"attempts are set":                        {runner.NewPatience(3, 0, nil), 3, 1, true},
		"any number of attempts":                  {runner.NewPatience(-1, 0, nil), 5000, 5000, false},
		"errors for ever, but no deaths":          {runner.NewPatience(0, -1, nil), 10, 10, true},
	} {
		require.Equal(t, c.exhausted, c.patience.Exhausted(c.attempts, c.deaths), name)
	}
}

// TestAnOutageOfADay counts what it costs, and how long after it the last retry comes.
func TestAnOutageOfADay(t *testing.T) {
	t.Parallel()
	const executions = 1000
	var longest time.Duration
	patience, attempts := runner.NewPatience(0, 0, nil), 0
	for range executions {
		attempt := 1
		for away := time.Duration(0); away < day; attempt++ {
			pause := patience.Pause(nil, attempt, nil)
			longest = max(longest, pause)
			away += pause
		}
		attempts += attempt
	}
	require.LessOrEqual(t, longest, 5*time.Minute)
	require.InDelta(t, 590, attempts/executions, 15, "attempts for each execution: 24 an hour, and some at the beginning")
}
