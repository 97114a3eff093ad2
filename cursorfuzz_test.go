package mongostore

import (
	"encoding/base64"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/cursor"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// Ways to turn fuzzed text into a cursor: verbatim, as the cursor's JSON, or as its position.
const (
	asText = iota
	asJSON
	asPosition
	cursorForms
)

func makeCursor(form uint8, text string, filter []byte) string {
	switch form % cursorForms {
	case asJSON:
		return base64.RawURLEncoding.EncodeToString([]byte(text))
	case asPosition:
		return cursor.Encode(text, filter)
	}
	return text
}

// hostileTexts are strings with special meaning to a server, a shell or a decoder.
var hostileTexts = []string{
	"", "x-1", `{"$ne":null}`, "$where", "a.b", "$set", "a\x00b", "＄ne", "．", "＼", "\xff", "\xed\xa0\x80", strings.Repeat("x", 5000), `"`, `{"a":{"$gt":""}}`, "\U0010ffff",
}

// newListingStore returns a store with three executions that have dead letters, and a recorder of its
// commands.
func newListingStore(f *testing.F) (*Store, *mongotest.Commands) {
	server := mongotest.Standalone(f)
	_, database := server.Database(f)
	sent := &mongotest.Commands{}
	s, err := New(server.Client(f, options.Client().SetMonitor(sent.Monitor())), Config{Database: database})
	require.NoError(f, err)
	for _, id := range []string{"x-1", "x-2", "y"} {
		_, err := s.executions.InsertOne(f.Context(), validDocument(id))
		require.NoError(f, err)
	}
	return s, sent
}

// requireNoInjection checks that a cursor reached the _id filter only as strings under the store's own
// operators.
func requireNoInjection(t *testing.T, sent *mongotest.Commands) {
	for _, c := range sent.Commands() {
		for _, path := range [][]string{{"filter", "_id"}, {"filter", "_id", "$gt"}, {"filter", "_id", "$gte"}} {
			v, err := c.Body.LookupErr(path...)
			if err == nil && v.Type != bson.TypeString && len(path) > 2 {
				t.Fatalf("%v is %s: %s", path, v.Type, c.Body)
			}
			if doc, ok := v.DocumentOK(); ok {
				elements, _ := doc.Elements()
				for _, e := range elements {
					if !slices.Contains([]string{"$gt", "$gte", "$lt", "$eq", "$type"}, e.Key()) {
						t.Fatalf("%s in %s", e.Key(), c.Body)
					}
				}
			}
		}
	}
	sent.Reset()
}

func FuzzCursorsOfList(f *testing.F) {
	s, sent := newListingStore(f)
	opts := ListOptions{Limit: 1, IDPrefix: "x"}
	page, err := s.List(f.Context(), opts)
	require.NoError(f, err)
	plain, _ := base64.RawURLEncoding.DecodeString(page.Next)
	f.Add(uint8(asText), page.Next)
	f.Add(uint8(asJSON), string(plain))
	for _, text := range hostileTexts {
		f.Add(uint8(asPosition), text)
		f.Add(uint8(asText), text)
		f.Add(uint8(asJSON), `{"a":"`+text+`","f":null}`)
	}
	f.Fuzz(func(t *testing.T, form uint8, text string) {
		opts := opts
		opts.Cursor = makeCursor(form, text, opts.filterDigest())
		page, err := s.List(t.Context(), opts)
		switch {
		case err != nil && !errors.Is(err, ErrInvalid):
			t.Fatal(err)
		case err == nil:
			for _, row := range page.Items {
				if !strings.HasPrefix(row.ID, "x") {
					t.Fatalf("List returned %q, which does not match IDPrefix", row.ID)
				}
			}
		}
		requireNoInjection(t, sent)
	})
}

func FuzzCursorsOfDeadLetters(f *testing.F) {
	s, sent := newListingStore(f)
	opts := DeadLetterOptions{Limit: 1}
	page, err := s.DeadLetters(f.Context(), opts)
	require.NoError(f, err)
	plain, _ := base64.RawURLEncoding.DecodeString(page.Next)
	f.Add(uint8(asText), page.Next, "")
	f.Add(uint8(asJSON), string(plain), "")
	for _, text := range hostileTexts {
		f.Add(uint8(asText), text, "")
		f.Add(uint8(asPosition), text, text)
		f.Add(uint8(asJSON), `{"i":"x-1","t":1e999,"k":"`+text+`","o":"","d":false}`, "x-1")
		f.Add(uint8(asJSON), `{"i":{"$ne":"`+text+`"}}`, "")
	}
	f.Fuzz(func(t *testing.T, form uint8, text, only string) {
		opts := DeadLetterOptions{Limit: 1, ExecutionID: only}
		opts.Cursor = makeCursor(form, text, nil)
		if form%cursorForms == asPosition {
			opts.Cursor = deadLetterCursor{ID: text, Key: text}.encode(opts)
		}
		page, err := s.DeadLetters(t.Context(), opts)
		switch {
		case err != nil && !errors.Is(err, ErrInvalid):
			t.Fatal(err)
		case err == nil && len(page.Items) > 1:
			t.Fatalf("page has %d items, want at most 1", len(page.Items))
		}
		requireNoInjection(t, sent)
	})
}

func FuzzCursorsOfStuck(f *testing.F) {
	s, sent := newListingStore(f)
	opts := StuckOptions{Limit: 1}
	page, err := s.Stuck(f.Context(), opts)
	require.NoError(f, err)
	require.NotEmpty(f, page.Next)
	f.Add(uint8(asText), page.Next)
	for _, text := range hostileTexts {
		for _, since := range []string{"", "1.5 ", "NaN ", "-1e999 ", "0x1p9 "} {
			f.Add(uint8(asPosition), since+text)
		}
		f.Add(uint8(asText), text)
		f.Add(uint8(asJSON), `{"a":"1.5 `+text+`","f":null}`)
	}
	f.Fuzz(func(t *testing.T, form uint8, text string) {
		page, err := s.Stuck(t.Context(), StuckOptions{Limit: 1, Cursor: makeCursor(form, text, stuckCursorFilterHash)})
		switch {
		case err != nil && !errors.Is(err, ErrInvalid):
			t.Fatal(err)
		case err == nil && len(page.Items) > 1:
			t.Fatalf("page has %d items, want at most 1", len(page.Items))
		}
		requireNoInjection(t, sent)
	})
}
