// Package costs tests what the calls of the stores and of flow cost the database. The results of the calls are the subject of
// tests/store and of each package's own tests.
//
//   - batching_*_test.go test calls that share one command. A proxy holds back one call, so that the others queue behind it.
//   - latency_*_test.go count the durable writes for which each path waits, one after the other, and compare the counts with the
//     manual's table of writes in a row.
//   - The other files test the commands that the execution store and its relay send: their number, their query plans and their
//     durability, also on a slow server.
package costs
