package jsonmerge

import (
	"cmp"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// encrypted imitates encryption: it decodes plaintext or "<key name>:<base64>", and encodes the latter.
type encrypted string

func (s encrypted) MarshalText() ([]byte, error) {
	return []byte("enc:" + base64.StdEncoding.EncodeToString([]byte(s))), nil
}

func (s *encrypted) UnmarshalText(text []byte) (err error) {
	if _, encoded, ok := strings.Cut(string(text), ":"); ok {
		text, err = base64.StdEncoding.DecodeString(encoded)
	}
	*s = encrypted(text)
	return err
}

// nonceEncrypted is like encrypted but adds a random nonce to each encoding.
type nonceEncrypted string

func (s nonceEncrypted) MarshalText() ([]byte, error) {
	text, err := encrypted(s).MarshalText()
	return append([]byte(rand.Text()), text...), err
}

func (s *nonceEncrypted) UnmarshalText(text []byte) error { return (*encrypted)(s).UnmarshalText(text) }

// encryptedKey is a struct because encoding/json does not call MarshalText on a map key of kind string.
type encryptedKey struct{ encrypted }

// redacted holds the decoded string but always encodes as "***".
type redacted string

func (redacted) MarshalText() ([]byte, error) { return []byte("***"), nil }

// contact decodes its email from the former member name "mail" if "email" is empty.
type contact struct {
	Email string `json:"email"`
}

func (c *contact) UnmarshalJSON(text []byte) error {
	var read struct{ Email, Mail string }
	err := json.Unmarshal(text, &read)
	c.Email = cmp.Or(read.Email, read.Mail)
	return err
}

// packedAddress decodes from an object or a string, and always encodes as a string.
type packedAddress struct{ City encrypted }

func (p packedAddress) MarshalJSON() ([]byte, error) { return json.Marshal(p.City) }

func (p *packedAddress) UnmarshalJSON(text []byte) error {
	if text[0] == '"' {
		return json.Unmarshal(text, &p.City)
	}
	return json.Unmarshal(text, (*struct{ City encrypted })(p))
}

// rawRetainer keeps a copy of its raw JSON input, as generated API clients do.
type rawRetainer struct {
	State state          `json:"state"`
	Token nonceEncrypted `json:"token,omitempty"`
	raw   string
}

func (r *rawRetainer) UnmarshalJSON(text []byte) error {
	type plain rawRetainer
	r.raw = string(text)
	return json.Unmarshal(text, (*plain)(r))
}

// retryPolicy has a decoder whose default differs from the zero value.
type retryPolicy struct {
	Max int `json:"max,omitempty"`
}

func (r *retryPolicy) UnmarshalJSON(text []byte) error {
	type plain retryPolicy
	r.Max = 3
	return json.Unmarshal(text, (*plain)(r))
}

// byRank sorts its items when decoded, and drops those with a negative rank.
type byRank []rankedItem

type rankedItem struct {
	Rank int `json:"rank"`
}

func (b *byRank) UnmarshalJSON(text []byte) error {
	err := json.Unmarshal(text, (*[]rankedItem)(b))
	*b = slices.DeleteFunc(*b, func(r rankedItem) bool { return r.Rank < 0 })
	slices.SortStableFunc(*b, func(x, y rankedItem) int { return cmp.Compare(x.Rank, y.Rank) })
	return err
}

type customForms struct {
	Sealed    encrypted                 `json:"sealed,omitempty"`
	Redacted  redacted                  `json:"redacted,omitempty"`
	Contact   contact                   `json:"contact,omitzero"`
	Contacts  []contact                 `json:"contacts,omitempty"`
	Packed    packedAddress             `json:"packed,omitzero"`
	Retaining *rawRetainer              `json:"retaining,omitempty"`
	Retries   *retryPolicy              `json:"retries,omitempty"`
	Sorted    byRank                    `json:"sorted,omitempty"`
	Set       sortedSet                 `json:"set,omitempty"`
	Small     float32                   `json:"small,omitempty"`
	At        time.Time                 `json:"at,omitzero"`
	ByName    map[string]address        `json:"by_name,omitempty"`
	Keys      map[encryptedKey]struct{} `json:"keys,omitempty"`
	Steps     []step                    `json:"steps,omitempty"`
	Numbers   []float64                 `json:"numbers,omitempty"`
	Err       fmt.Stringer              `json:"err,omitempty"`
}

func TestMergeKeepsOnlyUnrepresentableText(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ text, want string }{ // an empty want means that text is unchanged
		"plain text":                        {`{"sealed":"a"}`, `{"sealed":"enc:YQ=="}`},
		"plain text without letters":        {`{"sealed":"#"}`, `{"sealed":"enc:Iw=="}`},
		"plain text that is not ASCII":      {`{"sealed":"日本"}`, `{"sealed":"enc:5pel5pys"}`},
		"a former key":                      {`{"sealed":"old:YQ=="}`, `{"sealed":"enc:YQ=="}`},
		"a former key, ending in a digit":   {`{"sealed":"old:YW0="}`, `{"sealed":"enc:YW0="}`},
		"text that is now redacted":         {`{"redacted":"4111"}`, `{"redacted":"***"}`},
		"a map key":                         {`{"keys":{"a":{}}}`, `{"keys":{"enc:YQ==":{}}}`},
		"a former name":                     {`{"contact":{"mail":"a","x":1}}`, `{"contact":{"email":"a","x":1}}`},
		"an object that becomes a string":   {`{"packed":{"city":"a"}}`, `{"packed":"enc:YQ=="}`},
		"a list that the type sorts":        {`{"sorted":[{"rank":2,"x":2},{"rank":1,"x":1}]}`, `{"sorted":[{"rank":1,"x":1},{"rank":2,"x":2}]}`},
		"a set with a duplicate":            {`{"set":["b","a","b"]}`, `{"set":["a","b"]}`},
		"object to string, unknown member":  {text: `{"packed":{"city":"a","zip":9}}`},
		"a name that another one overrides": {text: `{"contact":{"email":"a","mail":"b"}}`},
		"an item that the type drops":       {text: `{"sorted":[{"rank":-5},{"rank":1}]}`},
		"extra digits of a float32":         {text: `{"small":0.123456789012}`},
		"extra digits of a time":            {text: `{"at":"2024-01-01T00:00:00.123456789123Z"}`},
		"a zero that overrides a default":   {text: `{"retries":{"max":0,"x":1}}`},
		"a type that retains its input":     {text: `{"retaining":{"state":"PAUSED","x":1}}`},
	} {
		assert.Equal(t, cmp.Or(c.want, c.text), mergeChange(t, c.text, func(*customForms) {}), name)
	}
	merged := mergeChange(t, `{"retaining":{"state":"PAUSED","token":"4111","x":1}}`, func(*customForms) {})
	assert.Regexp(t, `^{"retaining":{"state":"PAUSED","token":"\w+:NDExMQ==","x":1}}$`, merged)
}

func TestMergeDropsOnlyConflictingFragments(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		text   string
		change func(*customForms)
		want   string
	}{
		"a fallback that would apply": {`{"contacts":[{"email":"a","x":1}],"contact":{"email":"a","mail":"b","x":1},"x":1}`, func(v *customForms) { v.Contact.Email = "" },
			`{"contacts":[{"email":"a","x":1}],"contact":{"x":1},"x":1}`},
		"a deleted map entry": {`{"by_name":{"a":{"city":"a","x":1},"b":{"x":2}}}`, func(v *customForms) { delete(v.ByName, "a") }, `{"by_name":{"b":{"x":2}}}`},
		"a member that cannot be read back": {`{"steps":[{"n":1,"x":1}],"x":1}`, func(v *customForms) { v.Err = time.Second },
			`{"steps":[{"n":1,"x":1}],"err":1000000000,"x":1}`},
		"an item added to a sorted list": {`{"sorted":[{"rank":2,"x":2},{"rank":1,"x":1}]}`, func(v *customForms) { v.Sorted = append(v.Sorted, rankedItem{3}) },
			`{"sorted":[{"rank":1,"x":1},{"rank":2,"x":2},{"rank":3}]}`},
		"digits in a changed list": {`{"numbers":[1,616581622363398142]}`, func(v *customForms) { v.Numbers = append(v.Numbers[1:], 2) }, `{"numbers":[616581622363398142,2]}`},
		"a copy of an item": {`{"steps":[{"n":2},{"n":1,"x":1}]}`, func(v *customForms) { v.Steps = slices.Insert(v.Steps, 0, step{1}) },
			`{"steps":[{"n":1},{"n":2},{"n":1,"x":1}]}`},
		"one of two identical items removed": {`{"steps":[{"n":1,"x":1},{"n":1,"x":1}]}`, func(v *customForms) { v.Steps = v.Steps[1:] }, `{"steps":[{"n":1,"x":1}]}`},
		"one of two similar items removed":   {`{"steps":[{"n":1,"x":1},{"n":1,"x":2}]}`, func(v *customForms) { v.Steps = v.Steps[1:] }, `{"steps":[{"n":1}]}`},
		"an item edited into its neighbour": {`{"steps":[{"n":1,"x":1},{"n":2,"x":2}]}`, func(v *customForms) { v.Steps[0].N, v.Steps[1].N = 2, 3 },
			`{"steps":[{"n":2},{"n":3}]}`},
	} {
		assert.Equal(t, c.want, mergeChange(t, c.text, c.change), name)
	}
	assert.Equal(t, `{"id":"a","version":1,"y":1}`, mergeChange(t, "{\"id\":\"a\",\"version\":1,\"x\":\"\xff\",\"y\":1}", func(*task) {}))
}

func TestListMigrationCostIsLinear(t *testing.T) {
	t.Parallel()
	decoded := func(items int) (bytes int) {
		list := func(item string) []byte {
			return []byte(`{"contacts":[` + strings.Repeat(item+",", items-1) + item + `]}`)
		}
		typ, r := typeOf[customForms](false), &recordingCodec{}
		typ.Codec = r
		require.Equal(t, string(list(`{"email":"a","x":1}`)), string(Merge(list(`{"mail":"a","x":1}`), list(`{"email":"a"}`), typ)))
		return len(strings.Join(r.decoded, ""))
	}
	require.Less(t, decoded(1000), 11*decoded(100))
}

func TestKept(t *testing.T) {
	t.Parallel()
	k := KeptIn([]byte(`{"own":"a","in":{"cost_center":"b","n":5},"none":null,"blank":""}`), []byte(`{"own":"a","in":{}}`))
	require.True(t, k.HasName("Cost-Center") && k.HasValue("b") && k.HasValue("5"))
	require.False(t, k.HasName("own") || k.HasName("in") || k.HasName("none") || k.HasName("blank") || k.HasValue("a") || k.HasValue(""))
}
