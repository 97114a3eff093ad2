// Package compat checks that the code opens the stored data of every release. It also checks the API, the command, the monitor and a
// rolling deploy against the latest release. tests/README.md#adding-a-release says how to add a release.
package compat

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/tests/compat/stored"
)

// latestRelease is the commit of the only release whose programs and processes must keep working.
const latestRelease = "6a6e5e4"

func TestMain(m *testing.M) { mongotest.Main(m) }

// forEachRelease runs test as a subtest for every release whose testdata directory contains file.
func forEachRelease(t *testing.T, file string, test func(t *testing.T, dir string)) {
	found, err := filepath.Glob(filepath.Join("testdata", "*", file))
	require.NoError(t, err)
	require.NotEmpty(t, found)
	for _, file := range found {
		dir := filepath.Dir(file)
		t.Run(filepath.Base(dir), func(t *testing.T) {
			t.Parallel()
			test(t, dir)
		})
	}
}

// restoreDatabase loads the dump file.jsonl into a new database. It also returns the contents of file.json:
// the values that the release read from that database.
func restoreDatabase(t *testing.T, server *mongotest.Server, file string) (db *mongo.Database, recorded map[string]json.RawMessage) {
	t.Helper()
	client, database := server.Database(t)
	db = client.Database(database)
	dump, err := os.Open(file + ".jsonl")
	require.NoError(t, err)
	defer func() { require.NoError(t, dump.Close()) }()
	require.NoError(t, stored.Restore(t.Context(), db, dump))
	text, err := os.ReadFile(file + ".json")
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(text, &recorded))
	return db, recorded
}

// requireSameJSON checks that got encodes to exactly the JSON text that the release recorded.
func requireSameJSON(t *testing.T, want json.RawMessage, got any) {
	t.Helper()
	var text, wanted bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", " ")
	require.NoError(t, encoder.Encode(got))
	require.NoError(t, json.Indent(&wanted, want, "", " "))
	require.Equal(t, wanted.String()+"\n", text.String())
}

// requireSameIndexes checks that setup neither adds nor removes an index.
func requireSameIndexes(t *testing.T, db *mongo.Database, setup func() error) {
	t.Helper()
	indexes := func() (all []bson.M) {
		names, err := db.ListCollectionNames(t.Context(), bson.D{{Key: "name", Value: bson.D{{Key: "$not", Value: bson.Regex{Pattern: "bell$"}}}}})
		require.NoError(t, err)
		for _, name := range names {
			cursor, err := db.Collection(name).Indexes().List(t.Context())
			require.NoError(t, err)
			var some []bson.M
			require.NoError(t, cursor.All(t.Context(), &some))
			all = append(all, some...)
		}
		return all
	}
	before := indexes()
	require.NoError(t, setup())
	require.ElementsMatch(t, before, indexes())
}
