package store_test

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// These tests belong to the topic Lossless: an older release of a program commits over a newer one's snapshot.

// customer decodes Email from "email", or else from the former name "mail".
type customer struct {
	mongostore.Header
	Email string `json:"email"`
}

func (c *customer) UnmarshalJSON(text []byte) error {
	type plain customer
	read := struct {
		*plain
		Mail string `json:"mail"`
	}{plain: (*plain)(c)}
	err := json.Unmarshal(text, &read)
	if c.Email == "" {
		c.Email = read.Mail
	}
	return err
}

// contact is a nested type with the same fallback as customer.
type contact struct {
	Email string `json:"email"`
}

func (c *contact) UnmarshalJSON(text []byte) error {
	var read customer
	err := json.Unmarshal(text, &read)
	c.Email = read.Email
	return err
}

type cartLine struct {
	SKU string `json:"sku"`
	Qty int    `json:"qty"`
}

type cart struct {
	mongostore.Header
	Contact *contact   `json:"contact,omitempty"`
	Lines   []cartLine `json:"lines,omitempty"`
	Ship    struct {
		City string `json:"city"`
	} `json:"ship,omitzero"`
	Token salted `json:"token,omitempty"`
}

var olderReleaseTests = tests{
	"OnlyTheConflictingMemberIsDropped": func(t *testing.T, b *bundle) {
		for id, members := range map[string]string{"former": `"mail":"a@example.com"`, "both": `"mail":"a@example.com","email":"b@example.com"`} {
			b.storeSnapshot(t, id, members+`,"credit":500`)
			var c customer
			require.JSONEq(t, `{"email":"","credit":500}`, b.edit(t, id, &c, func() { c.Email = "" }), id)
		}
	},

	"OnlyTheConflictingMemberOfANestedTypeIsDropped": func(t *testing.T, b *bundle) {
		b.storeSnapshot(t, "c", `"contact":{"mail":"a@example.com","phone":"1"},"credit":500`)
		var c cart
		require.JSONEq(t, `{"contact":{"email":"","phone":"1"},"credit":500}`, b.edit(t, "c", &c, func() { c.Contact.Email = "" }))
	},

	"ElementsOfAChangedListKeepTheirUnknownMembers": func(t *testing.T, b *bundle) {
		const a, c = `{"sku":"a","qty":1,"gift":true}`, `{"sku":"c","qty":2,"tax":19}`
		var v cart
		for name, test := range map[string]struct {
			change func()
			want   string
		}{
			"append":  {func() { v.Lines = append(v.Lines, cartLine{"d", 1}) }, a + "," + c + `,{"sku":"d","qty":1}`},
			"remove":  {func() { v.Lines = v.Lines[1:] }, c},
			"reorder": {func() { slices.Reverse(v.Lines) }, c + "," + a},
			"edit":    {func() { v.Lines[1].Qty = 5 }, a + `,{"sku":"c","qty":5,"tax":19}`},
			"replace": {func() { v.Lines[1].SKU = "d" }, a + `,{"sku":"d","qty":2}`},
		} {
			b.storeSnapshot(t, name, `"lines":[`+a+","+c+`]`)
			require.JSONEq(t, `{"lines":[`+test.want+`]}`, b.edit(t, name, &v, test.change), name)
		}
	},

	"AStructThatBecomesZeroKeepsItsUnknownMembers": func(t *testing.T, b *bundle) {
		b.storeSnapshot(t, "c", `"ship":{"city":"Rome","zip":"00184"},"contact":{"email":"a@example.com","phone":"1"}`)
		var c cart
		require.JSONEq(t, `{"ship":{"zip":"00184"}}`, b.edit(t, "c", &c, func() { c.Ship.City, c.Contact = "", nil }))
	},

	"ARandomisedMemberDoesNotDropOthers": func(t *testing.T, b *bundle) {
		b.storeSnapshot(t, "c", `"token":"x-enc:YQ==","credit":500`)
		require.Contains(t, b.edit(t, "c", &cart{}, func() {}), `"credit":500`)
	},
}
