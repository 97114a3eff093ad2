package mongostore

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/codec"
)

// Go 1.26 ignores the tag, and stores the field as Price. Go 1.27 would load that as zero.
func TestFieldThatGo127RenamesIsNeverLoadedAsZero(t *testing.T) {
	t.Parallel()
	type priced struct {
		Header
		Price int `json:"€"`
	}
	stored := []byte(`{"Price":5}`)
	s := &Store{cfg: Config{Codec: jsonCodec{}}, usesJSON: true}
	var exe, event priced
	loadErr, eventErr := s.decodeSnapshot(stored, true, &exe), OutboxEntry{Event: stored}.Decode(&event)
	text, commitErr := s.encodeSnapshot(&exe.Header, &exe)
	if codec.UsesJSONv2 {
		require.ErrorContains(t, loadErr, "priced.Price")
		require.ErrorIs(t, eventErr, ErrDamaged)
		require.ErrorIs(t, commitErr, ErrInvalid)
		return
	}
	for _, err := range []error{loadErr, eventErr, commitErr} {
		require.NoError(t, err)
	}
	require.Equal(t, 5, event.Price)
	require.Contains(t, string(text), `"Price":5`)
}

func TestTypeMismatchKeepsItsCauseInEveryGoVersion(t *testing.T) {
	t.Parallel()
	require.ErrorContains(t, OutboxEntry{Event: []byte(`{"B":"!"}`)}.Decode(new(struct{ B []byte })), "illegal base64 data")
}
