package codec_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/codec"
)

type (
	paid struct {
		Order string `json:"order"`
		Cents int    `json:"cents"`
	}
	batch struct {
		Lines map[string][]*paid `json:"lines"`
	}
	optionalFields struct {
		*Inner
		Pointer *int
		Empty   int       `json:",omitempty"`
		Zero    time.Time `json:",omitzero"`
		Skipped int       `json:"-"`
	}
	keepsRest struct {
		Cents int
		Rest  map[string]int `json:",embed"`
	}
	caseSensitive struct {
		Cents int `json:"cents,case:strict"`
	}
)

func TestEventWithARenamedFieldDoesNotDecode(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		text string
		into any
		want string
	}{
		{`{"order":"o","amount":4200}`, new(paid), `the payload has ["amount"], which codec_test.paid does not read, and lacks ["cents"]`},
		{`{"amount":{"value":0},"note":"x"}`, new(*paid), `["amount" "note"], which codec_test.paid does not read, and lacks ["order" "cents"]`},
		{`{"order":"o","amount":1}`, new(any(new(paid))), `lacks ["cents"]`},
		{`{"lines":{"a":[null,{"order":"o","amount":1}]}}`, new(batch), `the object at "lines.a.1" has ["amount"]`},
		{`[{"M":1}]`, new([1]struct{ Inner }), `lacks ["N"]`},
		{`{"Cents":1}`, new(caseSensitive), `lacks ["cents"]`},
		{`{"cents":1}`, new(writesHidden), `lacks ["cents"]`},
	} {
		err := codec.DecodeEvent([]byte(test.text), test.into)
		require.ErrorContains(t, err, test.want)
		require.ErrorContains(t, err, "restore its former name")
		require.ErrorContains(t, err, "omitzero")
		require.NoError(t, codec.DecodeJSON([]byte(test.text), test.into))
	}
}

func TestEventWithAnAddedOrARemovedFieldDecodes(t *testing.T) {
	t.Parallel()
	for text, into := range map[string]any{
		`{"order":"o"}`:                      new(paid),
		`{"order":"o","cents":1,"amount":2}`: new(paid),
		` {"ORDER":"o","cents":null,"a":2}`:  new(paid),
		`{"a":0.0,"b":"","c":null,"d":[ ],"e":{},"f":false,"g":"0001-01-01T00:00:00Z"}`: new(paid),
		`{"more":1,"lines":{"a":[{"order":"o"}]}}`:                                      new(batch),
		`{"amount":1}`:          new(optionalFields),
		`{"amount":2}`:          new(keepsRest),
		`{"amount":3}`:          new(readsShape),
		`{"amount":4}`:          new(struct{}),
		`{"amount":[{"a":5}]}`:  new(map[string]any),
		`{"Price":1,"other":2}`: new(price),
		`null`:                  new(paid),
	} {
		require.NoError(t, codec.DecodeEvent([]byte(text), into), text)
	}
}
