package flowmodel

import (
	"crypto/aes"
	"crypto/cipher"
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// encryptingCodec encrypts JSON with a random nonce, so equal values never have equal bytes.
type encryptingCodec struct{ aead cipher.AEAD }

func newEncryptingCodec(tb testing.TB) mongostore.Codec {
	block, err := aes.NewCipher(make([]byte, 16))
	require.NoError(tb, err)
	aead, err := cipher.NewGCMWithRandomNonce(block)
	require.NoError(tb, err)
	return encryptingCodec{aead}
}

// codecOfScenario returns an encrypting codec for every second pair of scenarios, and otherwise nil.
func codecOfScenario(t *testing.T, index uint64) mongostore.Codec {
	if index/2%2 == 0 {
		return nil
	}
	return newEncryptingCodec(t)
}

func (c encryptingCodec) Marshal(v any) ([]byte, error) {
	text, err := json.Marshal(v)
	if err != nil {
		return nil, err
	}
	return c.aead.Seal(nil, nil, text, nil), nil
}

func (c encryptingCodec) Unmarshal(data []byte, v any) error {
	text, err := c.aead.Open(nil, nil, data, nil)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, v)
}
