// Package mongostore stores the state of workflows, state machines, sagas and agents in MongoDB,
// with one document per execution and one atomic update per commit.
//
// An execution is one instance of a workflow. For each incoming event, the program loads the execution, changes it, and
// commits. A commit atomically stores the new state, outgoing events, child executions to spawn, timers, the ID of the incoming
// event, and a step of the execution's timeline. A standalone mongod is enough: no replica set or transaction is needed.
//
// # Model
//
// An [Execution] is a pointer to any struct that embeds [Header] by value:
//
//	type Order struct {
//		mongostore.Header
//		Total int `json:"total"`
//	}
//
// Its document holds the struct as JSON text (the snapshot), the Header's fields, and the pending
// entries. An [Entry] is an event, spawn or timer that awaits delivery.
//
// Create a [Store] with [New] or [Connect], and call [Store.Setup] at startup to create the
// indexes. A Store is safe for concurrent use; an execution value is not.
//
// Do not decode client requests into a type that embeds Header: the client could set the status
// and the version.
//
// # Committing
//
// [Store.Commit] writes a value and its [Changes] with optimistic concurrency: it is a
// compare-and-swap on the version, and returns [ErrConflict] if another writer committed first. A
// value with Version 0 is inserted. After any error the Version in memory is unchanged.
//
// A commit takes one round trip, plus one to allocate sequence numbers if it emits events or spawns
// children. Concurrent commits and loads are batched into shared commands.
//
// # Conflicts and retries
//
// Most callers want [Store.Update], which loads, runs a function and commits, and starts over on a
// conflict. Given the ID of the incoming event, it skips duplicates. The function may run more
// than once, each time on a reloaded value, so it must have no side effects outside the value and
// its Changes, and must not use pointers into an earlier load.
//
// Exclusive work on an execution needs no lock: commit an owner and a deadline first. Of two
// competing commits only one is applied. See the ExclusiveWork example.
//
// # Unknown outcomes
//
// If a reply is lost, the store queries the server to learn whether the commit was applied, for
// [Config].OutcomeTimeout even if ctx has ended. It never mistakes your commit for another
// writer's. If it cannot find out, it returns [ErrUnknownOutcome]. Repeat the Commit with the same
// value and changes: it is applied at most once. If you changed the contents and the first commit
// was applied after all, you get a [ConflictError] with Own set.
//
// # Events, spawns and timers
//
// Entries stay in the document until they are acknowledged. Delivery is at least once, so receivers
// must deduplicate by EntryID, for example by passing it to Update as the EventID.
// [Store.CreateChild] is idempotent. An execution that handles its own entry, such as a timer,
// acknowledges it in the same commit through Changes.Acks. A timer can be cancelled or re-armed
// while it is being delivered, so its handler should check that the execution still expects it.
//
// [Config].Carry propagates metadata, such as trace context, from a commit to its entries. Module
// otelmongostore uses it for OpenTelemetry.
//
// Names such as [OutboxEntry] refer to the events in execution documents. Package outbox is a
// separate store, for events written in a transaction with your own collections.
//
// # Leases and relays
//
// A [Relay], created by [Store.NewRelay], delivers entries to your [Handlers]. Any number of
// relays in any number of processes share the work. A relay takes a lease on an execution, delivers
// its spawns, events and timers in that order, then removes them and ends the lease in one update.
// [Relay.Run] delivers until its context ends; [Relay.Drain] returns once nothing is due.
// [RelayConfig] holds the options: concurrency (Workers, Batch), retries (Backoff, GiveUpAfter,
// MaxAttempts), timeouts (LeaseFor, HandlerTimeout), filtering (Definitions), timer priority
// (TimersPassBackoff) and monitoring (Observe).
//
// A failed entry is retried with backoff and blocks the execution's later entries; [Store.Stuck]
// lists such entries. After a week of failures, or at once for a [Permanent] error, it becomes a
// dead letter; see [Store.DeadLetters], [Store.Requeue] and [Store.Discard]. Operators can
// also [Store.Pause] an execution, skip its backoff with [Store.RetryNow], and [Store.Interrupt] a hung handler.
//
// If a handler loses its lease, its ctx is cancelled with cause [ErrLeaseLost], and a commit that
// has the entry in Changes.Acks fails with that error. Such a commit therefore handles an entry
// once; any other effect of a handler may happen twice. Package mongostoretest finds handlers that
// are not idempotent, and injects faults into your tests.
//
// To write your own relay, use [Store.Claim] and [Store.Complete]. To deliver without leases, poll
// the sweeps [Store.PendingOutbox], [Store.PendingSpawns] and [Store.DueTimers], and after each
// delivery call [Store.AckOutbox], [Store.AckSpawn] or [Store.DeleteTimer]. A sweep returns the
// oldest entries first, and its cost depends only on how many it returns.
//
// # Timing of a relay
//
// A relay behaves the same on a standalone and on a replica set. docs/relay.md has the ordinary rules, to which these details add:
//   - New events cannot starve a timer. The timer fires after the events that were pending when it became due, provided that there were
//     at most 100.
//   - A relay that takes 1,000 leases a minute reads the start of its queue only once a second. Work with an old due time or without a
//     notification, such as a lease that another process has released, can wait for that read. Ordinary polling resumes within two
//     minutes after the load ends. [Store.Claim] never omits this work, and [Relay.Drain] delivers it before returning.
//   - In a long outage of a receiver, each execution retries about 24 times an hour by default, with several commands per retry. If all
//     calls hang, a relay makes only Workers attempts per HandlerTimeout, for all receivers together.
//   - After repeated crashes, other work pauses for an entry's last attempt, for at most LeaseFor in total. The attempt first waits, for up
//     to half of the pause, until the results of running work are stored. If several handlers were running during a crash, the relay cannot
//     know which one caused it. After repeated crashes, it therefore also retries fewer of those handlers at a time, to isolate the cause.
//   - Because an entry's last attempt may hang, other entries that are suspected of the crashes wait for it for at most 10 times LeaseFor.
//     One of them can then crash the process, which dead-letters the slow entry. Requeue that entry, and set LeaseFor above a tenth of your
//     longest handler call.
//   - A store notifies other processes at most every 20 ms, through a collection that Setup or the first relay creates. [Store.Close]
//     sends pending notifications. If a notification takes over 5 s, polling finds the work.
//   - A timer that is armed over a minute ahead causes no notification. Polling finds it in time unless PollEvery exceeds a minute.
//   - When a relay stops, its handlers' unresolved writes return [ErrUnknownOutcome] 0.4 s after StopTimeout. Run stops waiting for the
//     server 1.8 s after StopTimeout, and leaves any remaining leases to expire.
//
// # Transactions
//
// On a replica set, a commit can join your transaction: pass the context that the driver's
// WithTransaction gives its callback. Load, LoadForEvent, IsProcessed, Commit, Update, CreateChild,
// Delete, AckOutbox, AckSpawn and DeleteTimer join it. Other reads see only committed data, and
// other writes are rejected.
//
// The callback may run twice, so load inside it, and discard the value after an abort. Name its
// context ctx, to shadow the outer one. In a transaction the store neither retries nor resolves
// unknown outcomes; it returns the driver's error with its labels. Commit the transaction with write concern
// majority (the driver's default), or the store's majority reads will not see it at once.
//
// # Listing
//
// [Store.List] returns pages of executions in ID order, and [Store.All] iterates over them.
// [Labeled] types can be filtered by their own fields. [Store.Inspect] returns a whole document and
// [Store.ReadTrace] its timeline. [Store.Purge] deletes finished executions. A damaged document does
// not stop a listing or sweep: a listing returns its row with Err set, a sweep skips it, and both call
// Config.OnDamaged.
//
// # Limits
//
// A document, including its pending entries, cannot exceed 16 MiB ([ErrTooLarge]); Config.WarnBytes warns of
// large commits. Deduplication covers the latest Config.ProcessedMax events (1000 by default); an older event
// is handled again. Times come from Config.Clock, never from the server, and have at least microsecond
// precision.
//
// A commit keeps snapshot members that its type lacks, because a newer program may have written
// them. Changes.ReplaceSnapshot erases them.
package mongostore
