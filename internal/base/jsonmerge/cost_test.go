package jsonmerge

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func listOf(n int, item func(i int) string) string {
	items := make([]string, n)
	for i := range items {
		items[i] = item(i)
	}
	return "[" + strings.Join(items, ",") + "]"
}

// measureMerge applies change to the value of text and merges. It also returns the bytes decoded as a
// multiple of len(text).
func measureMerge[T any](t *testing.T, text string, change func(*T)) (merged string, decodedRatio int) {
	t.Helper()
	var v T
	require.NoError(t, json.Unmarshal([]byte(text), &v))
	change(&v)
	data, err := json.Marshal(v)
	require.NoError(t, err)
	typ, r := typeOf[T](false), &recordingCodec{}
	typ.Codec = r
	merged = string(Merge([]byte(text), data, typ))
	for _, decoded := range r.decoded {
		decodedRatio += len(decoded)
	}
	return merged, decodedRatio / len(text)
}

// describedCard fails to decode without its Text member, which the tests make longer than maxExcerptSiblingBytes.
type describedCard struct {
	Text string          `json:"text"`
	Card encrypted       `json:"card"`
	At   millisecondTime `json:"at,omitzero"`
}

func (d *describedCard) UnmarshalJSON(text []byte) error {
	type plain describedCard
	if err := json.Unmarshal(text, (*plain)(d)); err != nil || d.Text != "" {
		return err
	}
	return errors.New("text is required")
}

func describedCardJSON(i int) string {
	return fmt.Sprintf(`{"text":%q,"card":"4111-%d","at":"2024-01-01T00:00:00+00:00","x":1}`, strings.Repeat("d", maxExcerptSiblingBytes), i)
}

func TestValidatingDecoderCostIsLinear(t *testing.T) {
	t.Parallel()
	merged, times := measureMerge(t, `{"L":`+listOf(400, describedCardJSON)+`}`, func(*struct{ L []describedCard }) {})
	assert.Less(t, times, 30)
	assert.NotContains(t, merged, "4111-")
	assert.Equal(t, 400, strings.Count(merged, `+00:00","x":1`))
}

// longList fails to decode with fewer than 300 items, so the merge cannot test an item on its own.
type longList []cardOmitter

func (l *longList) UnmarshalJSON(text []byte) error {
	if err := json.Unmarshal(text, (*[]cardOmitter)(l)); err != nil || len(*l) >= 300 {
		return err
	}
	return errors.New("too short")
}

func TestProbingStopsAtBudget(t *testing.T) {
	t.Parallel()
	items := listOf(300, func(i int) string { return fmt.Sprintf(`{"Name":"a","Card":"4111-%0100d"}`, i) })
	merged, times := measureMerge(t, `{"L":`+items+`,"x":1}`, func(*struct{ L longList }) {})
	assert.Less(t, times, 2*maxDecodedBytesPerInputByte)
	assert.NotContains(t, merged, "4111-")
	assert.Contains(t, merged, `"x":1`, "members near the root are tested first")
}

func TestLongListOfRandomisedItems(t *testing.T) {
	t.Parallel()
	var v ledger[nonceEncrypted]
	for i := range 1000 {
		v.Entries = append(v.Entries, ledgerEntry[nonceEncrypted]{Card: nonceEncrypted(fmt.Sprint(i))})
	}
	text, err := json.Marshal(v)
	require.NoError(t, err)
	_, times := measureMerge(t, string(text), func(*ledger[nonceEncrypted]) {})
	assert.LessOrEqual(t, times, 2, "nothing to keep")

	newer := strings.ReplaceAll(string(text), `"n"`, `"x":1,"n"`)
	for _, added := range [][]ledgerEntry[nonceEncrypted]{nil, {{Card: "new"}}} {
		merged, times := measureMerge(t, newer, func(v *ledger[nonceEncrypted]) { v.Entries = append(v.Entries, added...) })
		assert.Equal(t, 1000, strings.Count(merged, `"x":1`))
		assert.Less(t, times, 12)
	}
}
