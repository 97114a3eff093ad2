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

// decodings commits text after a change, and returns how many times its length the merge has decoded.
func decodings[T any](t *testing.T, text string, change func(*T)) (merged string, times int) {
	t.Helper()
	var v T
	require.NoError(t, json.Unmarshal([]byte(text), &v))
	change(&v)
	data, err := json.Marshal(v)
	require.NoError(t, err)
	typ, r := typeOf[T](false), &recorder{}
	typ.Codec = r
	merged = string(Merge([]byte(text), data, typ))
	for _, asked := range r.asked {
		times += len(asked)
	}
	return merged, times / len(text)
}

// described does not load without its description, which is longer than maxSibling.
type described struct {
	Text string `json:"text"`
	Card sealed `json:"card"`
	At   millis `json:"at,omitzero"`
}

func (d *described) UnmarshalJSON(text []byte) error {
	type plain described
	if err := json.Unmarshal(text, (*plain)(d)); err != nil || d.Text != "" {
		return err
	}
	return errors.New("text is required")
}

func describedItem(i int) string {
	return fmt.Sprintf(`{"text":%q,"card":"4111-%d","at":"2024-01-01T00:00:00+00:00","x":1}`, strings.Repeat("d", maxSibling), i)
}

func TestAValidatingDecoderCostsLinearTime(t *testing.T) {
	t.Parallel()
	merged, times := decodings(t, `{"L":`+listOf(400, describedItem)+`}`, func(*struct{ L []described }) {})
	assert.Less(t, times, 30)
	assert.NotContains(t, merged, "4111-")
	assert.Equal(t, 400, strings.Count(merged, `+00:00","x":1`))
}

// long does not load with fewer than 300 items, so none of them can be tested alone.
type long []unwritten

func (l *long) UnmarshalJSON(text []byte) error {
	if err := json.Unmarshal(text, (*[]unwritten)(l)); err != nil || len(*l) >= 300 {
		return err
	}
	return errors.New("too short")
}

func TestTheSearchHasABudget(t *testing.T) {
	t.Parallel()
	items := listOf(300, func(i int) string { return fmt.Sprintf(`{"Name":"a","Card":"4111-%0100d"}`, i) })
	merged, times := decodings(t, `{"L":`+items+`,"x":1}`, func(*struct{ L long }) {})
	assert.Less(t, times, 2*budgetPerByte)
	assert.NotContains(t, merged, "4111-")
	assert.Contains(t, merged, `"x":1`, "members near the root are tested first")
}

func TestALongListOfRandomisedItems(t *testing.T) {
	t.Parallel()
	var v ledger[salted]
	for i := range 1000 {
		v.Entries = append(v.Entries, entry[salted]{Card: salted(fmt.Sprint(i))})
	}
	text, err := json.Marshal(v)
	require.NoError(t, err)
	_, times := decodings(t, string(text), func(*ledger[salted]) {})
	assert.LessOrEqual(t, times, 2, "nothing to keep")

	newer := strings.ReplaceAll(string(text), `"n"`, `"x":1,"n"`)
	for _, added := range [][]entry[salted]{nil, {{Card: "new"}}} {
		merged, times := decodings(t, newer, func(v *ledger[salted]) { v.Entries = append(v.Entries, added...) })
		assert.Equal(t, 1000, strings.Count(merged, `"x":1`))
		assert.Less(t, times, 12)
	}
}
