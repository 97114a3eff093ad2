// Package runlog reads and writes the checkpoints collection of a queue, for package flow. That collection holds the checkpoints of
// each run, and its log: the chunks that store the items of its stream. docs/storage-format.md describes both.
package runlog
