package mongostoretest

import (
	"context"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// Database returns a client and the name of a database that is the test's own.
// The database is dropped and the client disconnected when the test ends.
//
// The server is the one that MONGOSTORE_TEST_RS_URI or MONGOSTORE_TEST_URI
// names, whatever its kind. If neither is set, one is started once a process, as
// a replica set of one, so that transactions work. It is the first of these that
// is to be had:
//
//   - a mongod on PATH, or in mongostore's cache
//   - a container, by the docker command; the image is MONGOSTORE_TEST_IMAGE, or
//     else mongo:8.0
//   - a mongod that micromamba, mamba or conda installs from conda-forge into that
//     cache, about 100 MB
//   - only with MONGOSTORE_TEST_SERVER=download: MongoDB's official archive, downloaded
//     into that cache
//
// It and its data are gone when the process is, however that ends. Where there is
// none, the test fails with one sentence that says what to install: it is never
// skipped.
//
// Safe for tests that run in parallel.
func Database(tb testing.TB) (*mongo.Client, string) {
	tb.Helper()
	uri, err := serverURI()
	if err != nil {
		tb.Fatalf("mongostoretest: %v", err)
	}
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		tb.Fatalf("mongostoretest: %v", err)
	}
	name := mongod.DatabaseName(tb.Name())
	rememberIn(tb, name)
	tb.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		if err := client.Database(name).Drop(ctx); err != nil {
			tb.Errorf("mongostoretest: drop the test's database: %v", err)
		}
		_ = client.Disconnect(ctx) // all there is to lose is gone already
	})
	return client, name
}
