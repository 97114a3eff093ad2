package store_test

import (
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// These tests belong to the topic Lossless: a commit writes each value in the Go type's current encoding.

// secret decodes plain text or "ciphertext", and encodes deterministic "ciphertext".
type secret string

func (s secret) MarshalText() ([]byte, error) {
	return []byte("enc:" + base64.StdEncoding.EncodeToString([]byte(s))), nil
}

func (s *secret) UnmarshalText(text []byte) (err error) {
	if _, encoded, ok := strings.Cut(string(text), "enc:"); ok {
		text, err = base64.StdEncoding.DecodeString(encoded)
	}
	*s = secret(text)
	return err
}

// salted is a secret whose ciphertext differs each time.
type salted string

func (s salted) MarshalText() ([]byte, error) {
	text, err := secret(s).MarshalText()
	return append([]byte(rand.Text()), text...), err
}

func (s *salted) UnmarshalText(text []byte) error { return (*secret)(s).UnmarshalText(text) }

// envelope reads a string, a number or {"number":…}, and writes {"sealed":…}.
type envelope[S ~string] struct {
	Sealed S `json:"sealed"`
}

func (e *envelope[S]) UnmarshalJSON(text []byte) error {
	if text[0] != '{' {
		e.Sealed = S(strings.Trim(string(text), `"`))
		return nil
	}
	var read struct {
		Sealed *S
		Number S
	}
	err := json.Unmarshal(text, &read)
	if e.Sealed = read.Number; read.Sealed != nil {
		e.Sealed = *read.Sealed
	}
	return err
}

// quotedInt reads a number or a string, and writes a string.
type quotedInt int

func (q quotedInt) MarshalJSON() ([]byte, error) { return json.Marshal(strconv.Itoa(int(q))) }

func (q *quotedInt) UnmarshalJSON(text []byte) error {
	n, err := strconv.Atoi(strings.Trim(string(text), `"`))
	*q = quotedInt(n)
	return err
}

type wallet[S ~string] struct {
	mongostore.Header
	Card  S            `json:"card"`
	List  []S          `json:"list"`
	ByUse map[string]S `json:"by_use"`
	Users []struct {
		Card S `json:"card"`
	} `json:"users"`
	Boxes []envelope[S] `json:"boxes"`
	Count quotedInt     `json:"count"`
}

// storeSnapshot stores a snapshot with the given JSON members after the Header's, as another release of the
// program would.
func (b *bundle) storeSnapshot(t *testing.T, id, members string) {
	t.Helper()
	b.create(t, id)
	b.set(t, id, d("data", `{"id":"`+id+`","definition_id":"orders","status":"RUNNING","version":1,`+members+`}`))
}

// edit commits exe after change, and returns the stored members other than the Header's.
func (b *bundle) edit(t *testing.T, id string, exe mongostore.Execution, change func()) string {
	t.Helper()
	_, err := b.store.Update(t.Context(), id, exe, mongostore.UpdateOptions{}, func(*mongostore.Changes) error {
		change()
		return nil
	})
	require.NoError(t, err)
	var members map[string]json.RawMessage
	require.NoError(t, json.Unmarshal([]byte(b.snapshot(t, id)), &members))
	for _, name := range []string{"id", "definition_id", "status", "version", "active_path"} {
		delete(members, name)
	}
	text, err := json.Marshal(members)
	require.NoError(t, err)
	return string(text)
}

func requireEncrypts[S ~string](t *testing.T, b *bundle) {
	b.storeSnapshot(t, "w", `"card":"4111-1","list":["4111-2"],"by_use":{"a":"4111-3"},"users":[{"card":"4111-4","newer":1}],`+
		`"boxes":["4111-5",4111.6,{"number":"4111-7"}],"count":12,"credit":500`)
	var w wallet[S]
	for range 2 {
		stored := b.edit(t, "w", &w, func() {})
		require.NotContains(t, stored, "4111")
		for _, want := range []string{`"count":"12"`, `"credit":500`, `"newer":1`} {
			require.Contains(t, stored, want)
		}
	}
	require.NoError(t, b.store.Load(t.Context(), "w", &w))
	require.Equal(t, []S{"4111-1", "4111-2", "4111-3", "4111-4", "4111-5", "4111.6", "4111-7"},
		[]S{w.Card, w.List[0], w.ByUse["a"], w.Users[0].Card, w.Boxes[0].Sealed, w.Boxes[1].Sealed, w.Boxes[2].Sealed})
}

var migrationTests = tests{
	"PlainTextBecomesCiphertext":           requireEncrypts[secret],
	"PlainTextBecomesRandomisedCiphertext": requireEncrypts[salted],

	"ARenamedMemberIsStoredUnderItsNewName": func(t *testing.T, b *bundle) {
		b.storeSnapshot(t, "c", `"mail":"a@example.com","credit":500`)
		require.JSONEq(t, `{"email":"a@example.com","credit":500}`, b.edit(t, "c", &customer{}, func() {}))
	},
}
