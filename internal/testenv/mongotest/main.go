package mongotest

import (
	"fmt"
	"os"
	"testing"

	"go.uber.org/goleak"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// reaperConnection is a goroutine of testcontainers-go that may last as long as the process.
const reaperConnection = "github.com/testcontainers/testcontainers-go.(*Reaper).connect.func1"

// Main runs a package's tests, stops the servers that they started, looks for
// leaked goroutines, and exits. It is the whole TestMain of a package:
//
//	func TestMain(m *testing.M) { mongotest.Main(m) }
func Main(m *testing.M) {
	code := m.Run()
	if err := lookAtEnd(); err != nil {
		fmt.Fprintln(os.Stderr, "mongostore: at the end of the tests:", err)
		code = 1
	}
	stopShared()
	if code == 0 {
		if err := goleak.Find(goleak.IgnoreAnyFunction(reaperConnection)); err != nil {
			fmt.Fprintln(os.Stderr, "mongostore: goroutines are left after the tests:", err)
			code = 1
		}
	}
	os.Exit(code)
}

// MainWithReplicaSet is [Main] for a package whose tests call mongostoretest.Database: it makes
// that function use the shared replica set.
func MainWithReplicaSet(m *testing.M) {
	server, err := Shared(mongod.ReplicaSetOfOne)
	if err == nil {
		err = os.Setenv(mongod.EnvRSURI, server.URI())
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "mongostore:", err)
		os.Exit(1)
	}
	Main(m)
}
