package mongostoretest

import (
	"cmp"
	"context"
	"os"
	"sync"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// Database returns a client and the name of a new database for the test. When the test ends, the database is
// dropped and the client is disconnected.
//
// Database uses the server at MONGOSTORE_TEST_RS_URI or MONGOSTORE_TEST_URI, whatever its topology. If neither is set, it starts one
// single-member replica set per process, so that transactions work. For that it uses an installed or cached mongod, or else Docker. As a
// last resort, it downloads MongoDB from conda-forge (about 100 MB). That server and its data are removed when the process exits, even if
// it is killed.
//
// If no server is available, the test fails with a message that says what to install; it is never skipped. Database is safe to call from
// parallel tests. See docs/testing.md#test-server.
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
	retainSharedTestState(tb, name)
	tb.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		if err := client.Database(name).Drop(ctx); err != nil {
			tb.Errorf("mongostoretest: cannot drop the test database: %v", err)
		}
		_ = client.Disconnect(ctx) // the database is already dropped, so an error is harmless
	})
	return client, name
}

// These environment variables hold the connection string of the server that [Database] uses. EnvRSURI takes
// precedence.
const (
	EnvRSURI = mongod.EnvRSURI // URI of a replica set; set it if EnvURI points to a standalone server
	EnvURI   = mongod.EnvURI
)

// serverURI returns the URI of the test server, and starts a server on first use if none is configured.
func serverURI() (string, error) {
	if uri := cmp.Or(os.Getenv(EnvRSURI), os.Getenv(EnvURI)); uri != "" {
		return uri, nil
	}
	return startServerOnce()
}

var startServerOnce = sync.OnceValues(func() (string, error) {
	server, err := mongod.ForUsers().Open(context.Background(), mongod.ReplicaSetOfOne, mongod.OpenOptions{}) // the server outlives the test that starts it
	if err != nil {
		return "", err
	}
	return server.URI, nil
})
