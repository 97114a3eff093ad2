package codec

import (
	"encoding/json"
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// priceInTwoForms also decodes its old form, a plain number.
type priceInTwoForms struct{ Cents int }

func (p *priceInTwoForms) UnmarshalJSON(text []byte) error {
	if text[0] != '{' {
		return json.Unmarshal(text, &p.Cents)
	}
	return json.Unmarshal(text, (*struct{ Cents int })(p))
}

type changedOrder struct {
	Cents int64
	Euros int      `json:"€"`
	Note  string   `json:",omitempty"`
	Tags  []string `json:",omitzero"`
	Due   time.Time
	Lines []struct{ SKU, Size string }
	Seats map[string]*struct{ Row, Deck int }
	Limit *int
	Gift  *struct{}
	Photo []byte
	Price priceInTwoForms
	Raw   json.RawMessage
	Extra any
}

func TestChangesStoredValue(t *testing.T) {
	t.Parallel()
	reencode := func(text string) []byte {
		var order changedOrder
		require.NoError(t, DecodeJSON([]byte(text), &order))
		again, err := EncodeJSONUnchecked(order)
		require.NoError(t, err)
		return again
	}
	typ := reflect.TypeFor[changedOrder]()
	for _, test := range []struct {
		stored, current string
		isChanged       bool
	}{
		{`{"Cents":1}`, `{"Cents":1}`, false},
		{`{"Cents":1}`, `{"Cents":2}`, true},
		{`{"Cents":0}`, `{"Cents":2}`, true},
		{`{"cents":1}`, `{"Cents":2}`, true},
		{`{"Euros":1}`, `{"€":2}`, true},
		{`{"Cents":9007199254740993}`, `{"Cents":9007199254740992}`, true},
		{`{"Removed":1}`, `{}`, false},
		{`{}`, `{"Cents":2,"Limit":1,"Seats":{"a":null}}`, false},
		{`{}`, `{"Note":"a"}`, true},
		{`{"Note":"a"}`, `{}`, true},
		{`{}`, `{"Tags":[]}`, false},
		{`{"Tags":["a","b"]}`, `{"Tags":["b","a"]}`, true},
		{`{"Due":"2030-01-01T12:00:00Z"}`, `{"Due":"2030-01-01T13:00:00+01:00"}`, false},
		{`{"Due":"2030-01-01T12:00:00Z"}`, `{"Due":"2030-01-01T12:00:00.000000001Z"}`, true},
		{`{"Lines":null,"Seats":{},"Photo":null}`, `{"Lines":[],"Seats":null,"Photo":""}`, false},
		{`{"Lines":[{"SKU":"a"}]}`, `{"Lines":[{"SKU":"a","Size":"L"}]}`, false},
		{`{"Lines":[{"SKU":"a"}]}`, `{"Lines":[{"SKU":"b"}]}`, true},
		{`{"Lines":[{"SKU":"a"}]}`, `{"Lines":[{"SKU":"a"},{}]}`, true},
		{`{"Lines":null}`, `{"Lines":[{}]}`, true},
		{`{"Seats":{"a":{"Row":1}}}`, `{"Seats":{"a":{"Row":1,"Deck":2}}}`, false},
		{`{"Seats":{"a":null}}`, `{"Seats":{"a":null,"b":null}}`, true},
		{`{"Seats":{"a":null}}`, `{"Seats":{"A":null}}`, true},
		{`{"Seats":{"a":null}}`, `{"Seats":{}}`, true},
		{`{"Limit":null}`, `{"Limit":0}`, true},
		{`{"Gift":null}`, `{"Gift":{}}`, true},
		{`{"Price":5}`, `{"Price":{"Cents":5}}`, false},
		{`{"Price":5}`, `{"Price":{"Cents":6}}`, true},
		{`{"Raw":{"a":1, "b":[2]}}`, `{"Raw":{"b":[2],"a":1}}`, false},
		{`{"Raw":{"a":1}}`, `{"Raw":{"a":1,"b":2}}`, true},
		{`{"Extra":{"a":1}}`, `{"Extra":{"a":1,"b":null}}`, true},
		{`{"Extra":1}`, `{"Extra":"1"}`, true},
		{`{"Extra":1}`, `{"Extra":[1]}`, true},
		{`{"Extra":""}`, `{"Extra":0}`, true},
		{`{"Extra":[]}`, `{"Extra":{}}`, true},
		{`{"Extra":{}}`, `{"Extra":[]}`, true},
	} {
		got := ChangesStoredValue([]byte(test.stored), reencode(test.stored), reencode(test.current), typ)
		assert.Equal(t, test.isChanged, got, "%s, then %s", test.stored, test.current)
	}
	assert.True(t, ChangesStoredValue(nil, reencode(`{}`), reencode(`{"Cents":2}`), typ), "no field is known to be added")
	assert.False(t, ChangesStoredValue(nil, nil, reencode(`{"Cents":2}`), typ))
}
