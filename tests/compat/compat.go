// Package compat holds today's code to what earlier releases promised: programs that were
// written against them compile, and work on the documents that they stored.
//
// The files names_COMMIT.go are all that a release exported. They have nothing to run:
// while this package compiles, so does a program that uses any of it.
package compat

// pointer has exactly the type that a constant takes by itself.
func pointer[T any](v T) *T { return &v }
