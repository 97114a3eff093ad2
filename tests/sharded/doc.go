// Package sharded tests both stores and the command on private sharded clusters, whose shards fail, lag and
// exchange chunks. Run it with make test/sharded.
package sharded
