package codec

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

type billWithTotal struct{ Cents int }

func (b billWithTotal) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]int{"Cents": b.Cents, "Total": b.Cents})
}

func TestFindLostMember(t *testing.T) {
	t.Parallel()
	type order struct {
		Cents int
		Note  string    `json:",omitempty"`
		Tags  []string  `json:",omitempty"`
		Due   time.Time `json:",omitzero"`
		Lines []struct{ SKU string }
		First [1]struct{ SKU string }
		ByID  map[string]*struct{ SKU string }
		Extra any
		Gift  struct{ Wrap bool } `json:",omitzero"`
		Bill  billWithTotal
		Skip  int `json:"-"`
	}
	for stored, want := range map[string]string{
		`{"Cents":1}`:                                              "",
		`{"cents":1,"NOTE":"a"}`:                                   "",
		`{"Extra":{"a":[{"b":1}]}}`:                                "",
		`{"Bill":{"Cents":1,"Total":1}}`:                           "",
		`{"Note":"","Tags":[],"Due":"0001-01-01T00:00:00Z"}`:       "",
		`{"a":null,"b":false,"c":0,"d":"","e":{},"f":[],"g":-0.0}`: "",
		`{"seats":{"12A":0}}`:                                      "seats",
		`{"Gift":{"Wrap":false}}`:                                  "",
		`{"Gift":{"Card":"a"}}`:                                    "Gift.Card",
		`{"a":true}`:                                               "a",
		`{"a":1e999}`:                                              "a",
		`{"a":[0]}`:                                                "a",
		`{"a":{"set":{}}}`:                                         "a",
		`{"":1}`:                                                   "",
		`{"Skip":1}`:                                               "Skip",
		`{"z":1,"b":1}`:                                            "b z",
		`{"Lines":[{"SKU":"a"},{"Qty":2}]}`:                        "Lines[].Qty",
		`{"First":[{"SKU":"a"},{"SKU":"b"}]}`:                      "First[].SKU",
		`{"ByID":{"k":{"Qty":2}}}`:                                 "ByID[].Qty",
	} {
		var decoded order
		require.NoError(t, json.Unmarshal([]byte(stored), &decoded), stored)
		again, err := json.Marshal(decoded)
		require.NoError(t, err)

		paths := FindLostMembers([]byte(stored), again, reflect.TypeOf(decoded))

		require.Equal(t, want, strings.Join(paths, " "), stored)
		require.Equal(t, want != "" || stored == `{"":1}`, len(paths) > 0, stored)
	}
}

func TestFindLostMemberAcceptsTheFormsOfAllVersionsOfGo(t *testing.T) {
	t.Parallel()
	typ := reflect.StructOf([]reflect.StructField{{Name: "Price", Type: reflect.TypeFor[int](), Tag: `json:"€"`}})
	for _, stored := range []string{`{"Price":5}`, `{"€":5}`} {
		decoded := reflect.New(typ).Interface()
		require.NoError(t, DecodeJSON([]byte(stored), decoded))
		again, err := json.Marshal(decoded)
		require.NoError(t, err)

		isLost := len(FindLostMembers([]byte(stored), again, typ)) > 0

		require.False(t, isLost, stored)
	}
}
