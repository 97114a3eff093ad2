package outbox

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRawPayloadLosesOnlyWhiteSpace(t *testing.T) {
	t.Parallel()
	text, err := encodeJSON("Payload", json.RawMessage(" [ \"\u2028<\\u0041\", 1.0 ]\n"), false)
	require.NoError(t, err)
	require.Equal(t, "[\"\u2028<\\u0041\",1.0]", text)
	text, err = encodeJSON("Payload", json.RawMessage(nil), false)
	require.NoError(t, err)
	require.Equal(t, "null", text)
	_, err = encodeJSON("Payload", json.RawMessage("[1,"), false)
	require.Error(t, err)
}
