// Package values checks that a Go value arrives whole on every path through the library, or that the call that sends it fails. It is a
// module of its own, so that it can use third-party types, and so that mongostore is a library to it, as it is to a user's program.
package values
