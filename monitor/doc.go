// Package monitor provides a web interface to the stores, as an [http.Handler] for your own server:
//
//	mux.Handle("/ops/", operatorsOnly(monitor.New(store, monitor.Options{})))
//
// The pages show stuck executions and dead letters by cause, work in progress, executions by status, definition
// and labels, each execution's timeline, and the handlers, keys and deliveries of package outbox. They use no
// JavaScript and load nothing from other hosts. The command "mongostore monitor" serves them without any Go code.
//
// # Runs
//
// Options.Engines adds the queue of each engine. The first page then lists the problems of all parts, which are the store with the
// outbox, and each queue. It says that nothing is stuck only if it could check them all. A queue has pages for its runs, failing
// runs, schedules and limits, and an overview with the finished runs of the last day, by workflow. The page of a run shows its
// steps on a time axis, and the calls that it waits for. To show a single queue, you can also pass flow.Engine.Store to [New].
//
// # Access control
//
// The handler performs no authentication, and anyone who can reach it sees all stored data. Wrap it in your
// own middleware, like operatorsOnly above. See the example of [New].
//
// The pages are read-only unless Options.Actions is set, which adds buttons such as requeue. Options.ControlActions
// adds retry, interrupt, pause and resume, and Options.PermanentActions adds discard, terminate and repair.
// Options.BulkActions adds cancelling and resuming all runs that match a filter, and Options.RepairActions rewind and resolve.
// With the first three, operators can also override the quotas of limits.
// The buttons send POST requests, and [http.CrossOriginProtection] rejects requests from other sites.
//
// # Mounting
//
// The handler works at any path, with or without [http.StripPrefix], and behind a proxy that rewrites paths.
// It ignores the path and selects the page by query parameters. The parameter "queue" names a queue of Options.Engines, or is "-"
// for the queue without a name.
//
// # Database load
//
// Counts and summaries of causes stop at 1,000, so the cost of a page does not grow with the stored data. The
// page of a run is an exception, because it reads all checkpoints of that run. For each limit, the overviews and the
// Limits pages read its holders and up to 20,000 waiting runs. The charts read a stored tally, and up to 5,000 runs that it lacks.
// The first page reads up to six parts concurrently.
package monitor
