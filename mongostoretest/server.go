package mongostoretest

import (
	"cmp"
	"context"
	"os"
	"sync"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// The environment variables with the connection string of the server that
// [Database] uses; the first that is set counts.
const (
	EnvRSURI = mongod.EnvRSURI // a replica set, where both kinds run
	EnvURI   = mongod.EnvURI
)

// serverURI gives the server of this process, started at its first use.
func serverURI() (string, error) {
	if uri := cmp.Or(os.Getenv(EnvRSURI), os.Getenv(EnvURI)); uri != "" {
		return uri, nil
	}
	return startedURI()
}

var startedURI = sync.OnceValues(func() (string, error) {
	server, err := mongod.ForUsers().Open(context.Background(), mongod.ReplicaSetOfOne, mongod.OpenOptions{}) // it outlives the test that asks first
	if err != nil {
		return "", err
	}
	return server.URI, nil
})
