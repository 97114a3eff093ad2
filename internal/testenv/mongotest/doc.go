// Package mongotest gives this project's tests and demos a real MongoDB,
// whatever the machine has.
//
// # Which server
//
// In order: a given URI, a container started by testcontainers-go, a local mongod, one from
// conda-forge, or MongoDB's official archive. CONTRIBUTING.md has the settings. If there is no
// server, the tests fail and say what to install; they are never skipped.
//
// # What a test gets
//
// [Standalone] and [ReplicaSet] are shared by all tests of a process and give
// each a database of its own ([Server.Database], [Server.IndexedDatabase]).
// [Start] makes a private
// cluster of mongod processes whose nodes can be killed, restarted and paused;
// where no mongod is to be had because the servers come from Docker or a URI,
// it skips the test by name. [NewProxy] puts a TCP proxy before a server that
// loses, delays and holds single commands and replies. [Commands] counts round
// trips, [Explain] reads what a captured command costs.
//
// Each package's TestMain calls [Main], which stops what was started and then
// looks for leaked goroutines. Nothing outlives the process, SIGKILL included.
package mongotest
