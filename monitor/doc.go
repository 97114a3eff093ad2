// Package monitor provides a web interface to the stores, as an [http.Handler] for your own server:
//
//	mux.Handle("/ops/", operatorsOnly(monitor.New(store, monitor.Options{})))
//
// The pages show stuck executions and their errors, executions by status, definition and labels, each
// execution's timeline, dead letters, and the handlers, keys and deliveries of package outbox. They use no
// JavaScript and load nothing from other hosts.
//
// # Runs
//
// Pass the result of flow.Engine.Store to see the runs of that engine's queue. The page of a run shows its
// steps on a time axis, and the calls that it waits for.
//
// # Access control
//
// The handler performs no authentication, and anyone who can reach it sees all stored data. Wrap it in your
// own middleware, like operatorsOnly above. See the example of [New].
//
// The pages are read-only unless Options.Actions is set, which adds buttons to requeue dead letters, to
// dead-letter stuck entries, and to signal, cancel and resume runs. The buttons send POST requests, and
// [http.CrossOriginProtection] rejects requests from other sites.
//
// # Mounting
//
// The handler works at any path, with or without [http.StripPrefix], and behind a proxy that rewrites paths.
// It ignores the path and selects the page by query parameters.
//
// # Database load
//
// Counts stop at 1,000, and a page reads little more than it shows, regardless of how much is stored. The
// exception is the page of a run, which reads all checkpoints of that run.
package monitor
