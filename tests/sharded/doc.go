// Package sharded tests both stores and the command on private sharded clusters, whose shards fail, lag and
// exchange chunks. Run it with make test/sharded.
//
// The tests in the files named fault_*_test.go use only the API of release e20efd9, and fail on that release.
package sharded
