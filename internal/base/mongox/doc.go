// Package mongox adds what the MongoDB driver lacks: error classification, server topology, journaled
// writes, and the rules for sessions, names, connection strings and command sizes.
package mongox
