package monitor

import (
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEscapedValuesAreReadBack(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	parts := []string{"%", "%", "25", "0A", "0D", "2C", "3D", "2", "\r", "\n", ",", "=", "é", "\xff"}
	for range 2000 {
		text := ""
		for range random.IntN(7) {
			text += parts[random.IntN(len(parts))]
		}
		require.Equal(t, text, unescapeFilterValue(escapeFilterValue(text)))
		require.Equal(t, text, unescapeListItem(escapeListItem(text)))
		require.False(t, strings.ContainsAny(escapeFilterValue(text), "\r\n"), "%q", text)
		require.False(t, strings.ContainsAny(escapeListItem(text), "\r\n,="), "%q", text)
	}
}

func TestOtherPercentSignsStandForThemselves(t *testing.T) {
	t.Parallel()
	const text = "GET /a%2Cb?c%3Dd&e=100%25 is 5% slower"
	require.Equal(t, text, escapeFilterValue(text))
	require.Equal(t, text, unescapeFilterValue(text))
}
