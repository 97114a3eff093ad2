package codec_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/big"
	"net/netip"
	"reflect"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/codec"
)

type endpoint struct {
	netip.Addr
	Port int
}

var firstOfMarch = time.Date(2027, 3, 1, 0, 0, 0, 0, time.FixedZone("CET", 3600))

func TestMapKeysThatLoseDataAreRefused(t *testing.T) {
	t.Parallel()
	type nested struct{ endpoint }
	web := endpoint{netip.IPv6Loopback(), 80}
	for _, test := range []struct {
		m            any
		path, reason string
	}{
		{map[time.Time]int{firstOfMarch: 1, firstOfMarch.In(time.FixedZone("WAT", 3600)): 2}, "", `text "2027-03-01T00:00:00+01:00"`},
		{map[any]int{writesText(1): 1, writesText(2): 2}, "", `two keys with the text "red"`},
		{map[writesText]int{1: 1, 2: 2}, "", `text "red"`},
		{map[*big.Int]int{big.NewInt(1): 1, big.NewInt(1): 2}, "", `text "1"`},
		{map[endpoint]int{web: 1}, ".Port", "from the embedded netip.Addr"},
		{map[nested]int{{web}: 1}, ".endpoint.Port", "from the embedded netip.Addr"},
		{map[*endpoint]int{&web: 1}, ".Port", "from the embedded netip.Addr"},
		{map[any]int{web: 1}, ".Port", "from the embedded netip.Addr"},
	} {
		v := map[string]any{"m": test.m}
		requireRefused(t, test.m, reflect.TypeOf(test.m), test.path, test.reason)
		requireRefused(t, v, nil, ".m"+test.path, test.reason)
		_, err := codec.EncodeJSONUnchecked(v)
		require.NoError(t, err)

		_, inputErr := codec.EncodeInput(v)
		_, documentErr := codec.EncodeDocument(v)
		for _, err := range []error{inputErr, documentErr} {
			encodeErr, ok := errors.AsType[*codec.EncodeError](err)
			require.True(t, ok, "%T: %v", test.m, err)
			require.Equal(t, ".m", encodeErr.Path)
			require.Contains(t, encodeErr.Reason, test.path)
			require.Contains(t, encodeErr.Reason, test.reason)
		}
	}
	requireRefused(t, map[any]int{1: 1, "1": 2}, nil, "", `text "1"`) // BSON has no form for these keys
	requireRefused(t, []any{map[any]int{unknownEnum(1): 1, unknownEnum(2): 2}, *big.NewInt(1)}, nil, "[0]", `text "unknown"`)
}

func TestMapKeyThatCannotBeDecodedIsRefused(t *testing.T) {
	t.Parallel()
	for _, m := range []any{map[struct{ *time.Time }]int{{&firstOfMarch}: 1}, map[shift]int{{Time: firstOfMarch}: 1}} {
		requireRefused(t, m, reflect.TypeOf(m), "", "cannot be decoded")
	}
}

type (
	bsonKey struct{ endpoint }
	shift   struct { // JSON calls the inherited AppendText, and BSON calls MarshalText
		time.Time
		N int
	}
	brokenKey   int
	unknownEnum int // its text methods have pointer receivers
)

func (s shift) MarshalText() ([]byte, error) { return fmt.Append(nil, s.Day(), s.N), nil }
func (s *shift) UnmarshalText(b []byte) error {
	_, err := fmt.Sscanf(string(b), "%d %d", new(int), &s.N)
	return err
}
func (brokenKey) MarshalText() ([]byte, error)    { return nil, errors.New("bad enum") }
func (*unknownEnum) MarshalText() ([]byte, error) { return []byte("unknown"), nil }
func (*unknownEnum) UnmarshalText([]byte) error   { return nil }

func (k bsonKey) MarshalKey() (string, error) { return strconv.Itoa(k.Port), nil }

func TestBSONChecksTheKeysThatTheDriverWrites(t *testing.T) {
	t.Parallel()
	doc, err := codec.EncodeDocument(map[bsonKey]string{{endpoint{Port: 80}}: "web"})
	require.NoError(t, err)
	require.Equal(t, `{"80": "web"}`, doc.String())
	doc, err = codec.EncodeDocument(map[shift]string{{firstOfMarch, 2}: "late"})
	require.NoError(t, err)
	require.Equal(t, `{"1 2": "late"}`, doc.String())

	_, err = codec.EncodeDocument(map[shift]int{{firstOfMarch, 2}: 1, {firstOfMarch.Add(time.Hour), 2}: 2})
	require.ErrorContains(t, err, `two keys with the text "1 2"`)
	_, err = codec.EncodeDocument(map[bsonKey]int{{endpoint{Port: 80}}: 1, {endpoint{netip.IPv6Loopback(), 80}}: 2})
	require.ErrorContains(t, err, `two keys with the text "80"`)
}

func TestMapKeyWithoutTextGetsTheEncodersError(t *testing.T) {
	t.Parallel()
	type node struct{ Links map[string]any }
	cyclic := &node{map[string]any{}}
	cyclic.Links["self"] = cyclic.Links
	for _, m := range []any{map[brokenKey]int{1: 1, 2: 2}, map[*node]int{{}: 1, {}: 2, cyclic: 3}} {
		_, jsonErr := codec.EncodeJSON(m, nil)
		_, bsonErr := codec.EncodeDocument(m)
		for _, err := range []error{jsonErr, bsonErr} {
			require.ErrorContains(t, err, "cannot be encoded")
		}
	}
}

func TestDistinctMapKeysArrive(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		m    any
		want string
	}{
		{map[namedByPointer]int{1: 1, 2: 2}, `{"1":1,"2":2}`},
		{map[byPointer]int{{1}: 1, {2}: 2}, `{"x":1,"xx":2}`},
		{map[any]int{time.March: 1, "March": 2}, `{"3":1,"March":2}`},
	} {
		text, err := codec.EncodeJSON(test.m, nil)
		require.NoError(t, err)
		require.JSONEq(t, test.want, string(text))
	}
}

func TestValueWithMapsArrivesAsJSONAndAsBSON(t *testing.T) {
	t.Parallel()
	type sales struct {
		Body   json.RawMessage
		ByDay  map[time.Time]int
		ByHost map[endpoint]int
	}
	v := sales{
		Body:   []byte(`{"a":1,"a":2}`), // not a map, so it keeps both members
		ByDay:  map[time.Time]int{firstOfMarch: 1, firstOfMarch.UTC(): 2},
		ByHost: map[endpoint]int{{Addr: netip.IPv6Loopback()}: 3},
	}
	text, err := codec.EncodeJSON(v, reflect.TypeOf(v))
	require.NoError(t, err)
	const want = `{"Body":{"a":1,"a":2},"ByDay":{"2027-02-28T23:00:00Z":2,"2027-03-01T00:00:00+01:00":1},"ByHost":{"::1":3}}`
	require.Equal(t, want, string(text))

	doc, err := codec.EncodeInput(v)
	require.NoError(t, err)
	var decoded sales
	require.NoError(t, codec.DecodeDocument(doc, &decoded))
	require.Len(t, decoded.ByDay, 2)
	require.Equal(t, v.ByHost, decoded.ByHost)
}
