// Package runlog reads and writes the checkpoints collection of a queue, for package flow. That collection holds the checkpoints of each
// run, and its log: the chunks that store the items of its stream. Each checkpoint is a separate document, so that a step does not rewrite
// the earlier results.
//
// The package uses the terms of flow/ARCHITECTURE.md. In particular, an activation is one replay of a run's function under one lease. A
// former lease holder is a process whose lease on a run has expired, but which may still be executing and writing.
package runlog
