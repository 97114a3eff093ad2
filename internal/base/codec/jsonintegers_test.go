package codec

import (
	"bytes"
	"encoding/json"
	"math"
	"math/big"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const (
	bigID       = int64(1790000000000000123)
	ambiguousID = int64(1234567890123456800)
)

func marshalWithMarks(t *testing.T, v any) []byte {
	t.Helper()
	text, err := json.Marshal(v)
	require.NoError(t, err)
	return MarkIntegers(text, v)
}

func TestRandomBigNumbersKeepTypeAndValue(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	var numbers []any
	for range 5000 {
		n := 1<<53 + 1 + random.Int64N(1<<(53+random.IntN(10)))
		numbers = append(numbers, n, -n, uint64(n)+1<<63, math.Ldexp(random.Float64(), 50+random.IntN(30)))
	}
	var decoded any
	require.NoError(t, DecodeJSON(marshalWithMarks(t, numbers), &decoded))
	require.Equal(t, numbers, decoded)
}

func TestOnlyAmbiguousIntegersAreMarked(t *testing.T) {
	t.Parallel()
	for want, v := range map[string]any{
		`[1790000000000000123,9007199254740992]`:          []any{bigID, 1 << 53},
		`["\"1234567890123456800"]`:                       []any{`"1234567890123456800`},
		`[1000000000000000000,2000000000000000000]`:       []any{1e18, float32(2e18)},
		` [1234567890123456800,1234567890123456800]`:      []any{ambiguousID, ambiguousID},
		"\t [1000000000000000000,1234567890123456800]":    []any{1e18, ambiguousID},
		` [1234567890123456800,1000000000000000000,true]`: []any{ambiguousID, 1e18, true},
	} {
		require.Equal(t, want, string(marshalWithMarks(t, v)))
	}
}

func TestIntegerWinsOverAFloatWithTheSameLiteral(t *testing.T) {
	t.Parallel()
	var decoded []any
	require.NoError(t, DecodeJSON(marshalWithMarks(t, []any{float64(ambiguousID), ambiguousID}), &decoded))
	require.Equal(t, []any{ambiguousID, ambiguousID}, decoded)
}

func TestBigIntegerIsNoticedAtEveryOffset(t *testing.T) {
	t.Parallel()
	for padding := range 40 {
		prefix := `["` + strings.Repeat("1x", padding)[:padding] + `",`
		require.True(t, mayHaveBigInteger([]byte(prefix+"9007199254740993]")), padding)
		require.False(t, mayHaveBigInteger([]byte(prefix+`900719925474099,0.30000000000000004,"9007199254740993"]`)), padding)
	}
}

type numberKeeper struct{ Value any }

func (k *numberKeeper) UnmarshalJSON(text []byte) error {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	return decoder.Decode(&k.Value)
}

func TestDecodeJSONConvertsOnlyNumbersInInterfaces(t *testing.T) {
	t.Parallel()
	type embedded struct{ Promoted any }
	type defined any
	type target struct {
		embedded
		Pointer *any
		ByKey   map[int][1]any
		Number  json.Number
		Float   float64
		Own     numberKeeper
		Null    any
		Defined defined
	}
	var got target
	text := `{"Promoted":1790000000000000123,"Pointer":1.5,"ByKey":{"1":[2]},"Number":3,"Float":1790000000000000123,"Own":4,` +
		`"Null":null,"Defined":1790000000000000123}`
	require.NoError(t, DecodeJSON([]byte(text), &got))
	pointee := any(1.5)
	want := target{embedded{bigID}, &pointee, map[int][1]any{1: {2.0}}, "3", 1.79e18, numberKeeper{json.Number("4")}, nil, bigID}
	require.Equal(t, want, got)
}

func TestBigIntegerArrivesInAnEmbeddedUnexportedStructWithAName(t *testing.T) {
	t.Parallel()
	type ids struct{ ID any }
	type target struct {
		ids   `json:"ids"`
		Total big.Int
	}
	sent := target{ids{bigID}, *big.NewInt(5)}
	text, err := EncodeJSON(sent, nil)
	require.NoError(t, err)
	var got target
	require.NoError(t, DecodeJSON(text, &got))
	require.Equal(t, sent, got)
}

func TestDecodeJSONRejectsTheSameInputAsEncodingJSON(t *testing.T) {
	t.Parallel()
	for _, text := range []string{`[1790000000000000123,1e999]`, `[1790000000000000123] 1`, `{"a":1790000000000000123}`, `["1790000000000000123`} {
		require.Error(t, DecodeJSON([]byte(text), new([]any)), text)
	}
	for _, target := range []any{nil, (*any)(nil), []any{}} {
		require.Error(t, DecodeJSON([]byte(`[1790000000000000123]`), target))
	}
}

func TestRoundedIntegerIsFound(t *testing.T) {
	t.Parallel()
	type hidden struct {
		ID     any   `json:"-"`
		AsText int64 `json:",string"`
	}
	for _, test := range []struct {
		v    any
		path string // empty if nothing is rounded
	}{
		{map[string]any{"a": []any{1e18, bigID}}, ".a[1]"},
		{[]any{struct{ ID *int64 }{&[]int64{ambiguousID}[0]}}, "[0].ID"},
		{[]any{uint64(math.MaxUint64)}, "[0]"},
		{[]any{big.NewInt(ambiguousID)}, "[0]"},
		{[]any{json.RawMessage(`[1234567890123456800]`)}, "[0][0]"},
		{[]any{json.Number("123456789012345678901234567890")}, "[0]"},
		{[]any{ambiguousID, float64(ambiguousID)}, "[0]"},
		{[]any{1 << 60, float64(ambiguousID), float32(1.2345679e18), hidden{bigID, bigID}}, ""},
		{[]any{bigID, make(chan int)}, ""},
	} {
		err := CheckIntegersAreKept(test.v, nil, func() (decoded any) {
			require.NoError(t, json.Unmarshal(marshalOrNil(test.v), &decoded))
			return decoded
		})
		if test.path == "" {
			require.NoError(t, err, "%v", test.v)
		} else {
			require.ErrorContains(t, err, test.path+" is an integer that would be rounded", "%v", test.v)
		}
	}
}
