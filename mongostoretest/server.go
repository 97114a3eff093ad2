package mongostoretest

import (
	"cmp"
	"context"
	"os"
	"sync"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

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
