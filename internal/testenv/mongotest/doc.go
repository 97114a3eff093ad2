// Package mongotest provides real MongoDB servers for this project's tests and demos.
//
// # Server selection
//
// The sources are, in order: a given URI, a Docker container (see [UseDocker]), a local mongod,
// conda-forge, or MongoDB's official archive. tests/README.md#test-servers has the settings. If there is no
// server, the tests fail and say what to install; they are never skipped.
//
// # Test helpers
//
// [Standalone] and [ReplicaSet] are shared by all tests of a process, and each test gets its own database
// ([Server.Database], [Server.IndexedDatabase]). [Start] creates a private cluster whose nodes can be killed,
// restarted and paused; it skips the test if there is no local mongod. [NewProxy] starts a TCP proxy that
// drops, delays or holds individual commands and replies. [Commands] counts round trips, and [Explain]
// reports the cost of a captured command.
//
// [Sharded] is a shared cluster of two shards and two routers, and [StartSharded] creates a private one, with
// methods that place and move chunks. Neither runs in Docker: they need a local mongod and mongos, or for
// [Sharded] a URI in MONGOSTORE_TEST_SHARDED_URI.
//
// The package also has the helpers that the tests of several packages share, such as [Receive], [Concurrently],
// [LogBuffer] and [Seed]. It must not import the stores, because their internal tests import it.
//
// Each package's TestMain calls [Main], which stops the servers and checks for leaked goroutines. No server
// outlives the test process, even after SIGKILL.
package mongotest
