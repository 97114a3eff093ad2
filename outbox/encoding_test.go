package outbox

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRawPayloadLosesOnlyWhiteSpaceInEveryGoVersion(t *testing.T) {
	t.Parallel()
	text, err := encodeJSON(json.RawMessage(" [ \"\u2028<\\u0041\", 1.0 ]\n"))
	require.NoError(t, err)
	require.Equal(t, "[\"\u2028<\\u0041\",1.0]", text)
	text, err = encodeJSON(json.RawMessage(nil))
	require.NoError(t, err)
	require.Equal(t, "null", text)
	_, err = encodeJSON(json.RawMessage("[1,"))
	require.Error(t, err)
}
