package mongostore

import (
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var edgeCasePaths = []string{
	"", "A", "Fork.A", "Fork．A", ".", "..", "a..b", ".a", "a.", "$", "$x", "$[]", "$[a].b", "a.$.b", "a$b", "＼", "＼z", "＼s", "＼e", "＼d",
	"a＼", "＼＼", "％2E", "%2E", "%", `\`, "~", "@ttl", "a b", "日本", "0", "0.1", "__proto__", "\u2028", strings.Repeat("x.", 200),
}

func TestPlainPathsEncodeLikeHarel(t *testing.T) {
	t.Parallel()
	for path, key := range map[string]string{
		"A": "A", "Fork.A": "Fork．A", "a..b": "a．．b", ".a": "．a", "a b": "a b", "@ttl": "@ttl", "%2E": "%2E", `\`: `\`, "a$b": "a$b",
	} {
		require.Equal(t, key, encodeTimerPath(path))
		require.Equal(t, path, decodeTimerPath(key))
	}
}

func TestHarelFieldNamesDecode(t *testing.T) {
	t.Parallel()
	for key, path := range map[string]string{"$x": "$x", "a＼b": "a＼b", "＼": "＼", "$x．y": "$x.y"} {
		require.Equal(t, path, decodeTimerPath(key))
		require.Equal(t, key, pythonTimerFieldName(path), "harel's field name differs from the store's")
	}
	for _, path := range []string{"A", "Fork.A", "a．b", "$", "$[]", ""} {
		require.Empty(t, pythonTimerFieldName(path), "harel has no separate field name for %q", path)
	}
}

func TestEncodedPathsAreDistinct(t *testing.T) {
	t.Parallel()
	seen := map[string]string{}
	for _, path := range edgeCasePaths {
		key := encodeTimerPath(path)
		require.NotContains(t, seen, key, "%q and %q", path, seen[key])
		seen[key] = path
	}
}

func FuzzPathRoundTrip(f *testing.F) {
	for _, path := range edgeCasePaths {
		f.Add(path)
	}
	f.Fuzz(func(t *testing.T, path string) {
		key := encodeTimerPath(path)
		if got := decodeTimerPath(key); got != path {
			t.Fatalf("%q encodes to %q, which decodes to %q", path, key, got)
		}
		if key == "" || strings.Contains(key, ".") || strings.HasPrefix(key, "$") {
			t.Fatalf("%q encodes to %q, which is not a valid field name", path, key)
		}
		if other := pythonTimerFieldName(path); other != "" && (decodeTimerPath(other) != path || other == key) {
			t.Fatalf("%q is not a separate harel field name for %q", other, path)
		}
	})
}

// FuzzServerAcceptsPaths arms, reads and deletes a timer under every path.
func FuzzServerAcceptsPaths(f *testing.F) {
	mongotest.SkipIfShort(f, "sends many commands")
	client, database := mongotest.Standalone(f).Database(f)
	s, err := New(client, Config{Database: database})
	require.NoError(f, err)
	for _, path := range edgeCasePaths {
		f.Add(path)
	}
	at := document.Time(1_800_000_000.123456)
	f.Fuzz(func(t *testing.T, path string) {
		if !utf8.ValidString(path) || strings.Contains(path, "\x00") {
			return // Commit rejects such paths, as tests/store checks
		}
		ctx := t.Context()
		o := &struct{ Header }{Header{ID: "x-" + bson.NewObjectID().Hex()}}
		if _, err := s.Commit(ctx, o, Changes{}); err != nil {
			t.Fatal(err)
		}
		for range 2 { // re-arming must not create a second timer
			if _, err := s.Commit(ctx, o, Changes{Timers: []TimerOp{{Path: path, FireAt: at}}}); err != nil {
				t.Fatal(err)
			}
		}
		in, err := s.Inspect(ctx, o.ID)
		if err != nil || len(in.Timers) != 1 || in.Timers[0].Path != path || !in.Timers[0].FireAt.Equal(at) {
			t.Fatalf("timer %q was read back as %v, %v", path, in, err)
		}
		if err := s.DeleteTimer(ctx, in.Timers[0]); err != nil {
			t.Fatal(err)
		}
		if in, err = s.Inspect(ctx, o.ID); err != nil || len(in.Timers) != 0 {
			t.Fatalf("%q was not deleted: %v, %v", path, in.Timers, err)
		}
		if err := s.Delete(ctx, o.ID, o.Version); err != nil {
			t.Fatal(err)
		}
	})
}
