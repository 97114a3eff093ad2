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
//
// A page fetches the whole payload of each listed entry. With Options.Payload, it sends one more query for each entry. A page sends at most
// about 100 commands in sequence for each store or queue, or more if a filter matches nothing. If a command exceeds the store's timeout,
// the response has status 504. The first page has an error status if it cannot read one of the stores or queues.
//
// The pages are disabled until Setup has created the indexes. That check is skipped if the database user may not list indexes.
//
// # Reading the pages
//
// Times are relative to the store's clock; hover over a time to see its exact value. Auto-refresh reloads a page every 5 s by default. A
// command that a page suggests selects the right store, but still needs MONGOSTORE_URI or -uri.
//
// The search box takes the ID of an execution, run, entry or delivery. It tolerates surrounding spaces, quotes and invisible characters,
// but prefers an exact match. The Limits page includes the fullest keys of each limit.
//
// A run's page includes its slots, deadline, unreached payments, actions by state, and the time and reason of a cancellation. "Published
// state" is the value of SetState. On the time axis, an action has its state and input, and each undo and Keep has its own row.
//
// The time axis marks resolved steps. It labels the gap of the latest rewind, and the gap before a call with flow.Checkpoint.Recovered.
// Other gaps, such as those from a pause or an earlier release, have no recorded cause and so no label. A line above the steps says if
// ContinueAsNew, Rerun or a rewind has dropped earlier steps.
//
// Stream items are joined into continuous text if they are strings, or objects with a single field such as "text". Options.Payload receives
// each item and then the joined text, because a secret may span several items. With a custom Config.Codec, the pages show no values of
// steps or streams.
//
// # Details of the buttons
//
//   - Each button reports how many items it has changed. The forms that cancel runs take an optional reason.
//   - Retrying a paused run, or resuming it after a failure, takes effect when the pause ends. The command differs: its retry refuses a
//     paused run, and its resume ends the pause.
//   - A signal's payload is stored as JSON text, even with a custom codec. A form that is submitted twice sends one signal.
//   - The dead letter of an unfinished run, or of its child, cannot be discarded, because the run would wait forever. Requeue the dead
//     letter, or terminate the run.
//   - A bulk action takes only the runs that its preview has counted, at most 2,000, and then offers the next batch. It skips schedules.
//     The effects on children and parents are the same as for a single run.
//   - "Rewind to here" on a child's row rewinds the parent to the start of that child. Schedules and finished children have no buttons to
//     rewind or resolve. A pending undo can be resolved, but takes neither a result nor an error.
//   - The confirmation of a repair is refused if the effect or the exceptions differ from the preview. A refused repair has status 409, and
//     says what to do instead. The monitor sets no deadline for a repair.
//
// # Limits
//
//   - Leases and pauses are not indexed. The page of work in progress lists up to 200 executions and 200 deliveries, and says if it may
//     have missed some in a large backlog. Up to 500 paused executions are listed.
//   - An overview checks 50 outbox handlers and 50 limits, and links to the others.
//   - The chart of finished runs counts a run each time that it ends. It misses a run that is deleted, resumed or rerun within about 90 s.
//   - The list of runs searches 2,000 runs for each page. With a filter by ID or parent, the list is in ID order.
//   - A run's page shows 50 steps at a time, and the oldest 10 unanswered requests. An execution's page links to at most five blocked
//     descendants.
//   - A page shows the first 64 KiB of a state, with a link to the whole state. It shows the first 4 KiB of each value of a run, except in
//     streams.
//   - A filter takes up to 100 statuses and labels. A list of deliveries can be filtered by only one status.
//   - A form can have at most 4 MiB, so a page shows fewer than 50 dead letters if their IDs exceed about 30 KB each.
package monitor
