// Package mongostore keeps the state of workflows, state machines, sagas and agents
// in MongoDB: one document an execution, one atomic update a commit.
//
// Each run of such a thing is an execution. When an event comes in for it, the program loads
// the execution, decides, and commits. One commit stores the new state, the events that go
// out, the child executions to create, the timers to set, the id of the event that came in,
// and a step of the timeline, which is the execution's own log: all of that, or nothing. A
// single mongod without a replica set is enough: no transaction, no second database, no
// server beside MongoDB.
//
// # Model
//
// In Go an execution is any struct of yours that embeds [Header] by value:
//
//	type Order struct {
//		mongostore.Header
//		Total int `json:"total"`
//	}
//
// A *Order is then an [Execution]. Its document holds the struct as JSON text, called
// the snapshot, and beside it what the store needs: the version, the header's fields
// for listings, and the entries. An [Entry] is an event to deliver, a child to create or a
// timer to fire, and stays in the document until that is done. An execution owes the
// entries that its document holds. Load fills the Header from the document's own fields, so
// a codec may leave it out of the snapshot.
//
// A [Store] is made by [New] on a client that you have, or by [Connect]. It is safe
// for concurrent use. An execution's value is not: one goroutine at a time.
// [Store.Setup] makes the indexes; call it once when the program starts.
//
// One thing compiles and is wrong: to decode a request of a client into a type that embeds
// Header lets that client set the status and the version. Decode into a type of its own.
//
// See the package's Example.
//
// # Committing
//
// [Store.Commit] writes the value and its [Changes] if the stored version is still the
// one in the value's Header, and moves that version. A value with Version 0 is new,
// and its commit is an insert. What can never be stored is refused before anything is
// sent, with the field that is wrong ([ErrInvalid]). After any error the Version in
// memory is what it was.
//
// A commit takes one round trip to the server. One that emits events or spawns children takes
// another one before, because each of them gets a number that tells its place in the order of
// delivery. Commits that are made at the same time share their commands. See the example of
// Store.Commit.
//
// # Conflicts and retries
//
// [ErrConflict] says that another writer committed first: load again, decide again.
// [Store.Update] is that loop, and what most callers want. Give it the id of the event that
// came in, and it skips an event that the execution has handled before; so a queue may
// deliver twice.
//
// Update may run your function more than once, each time on a value that was loaded anew. The
// function must set everything from what it finds there. It must have no lasting effect
// outside the value and its Changes, because it may run again. A pointer to an element of a
// slice in the value, taken earlier, still shows old data.
//
// Exclusive work on one execution, such as a long call to another system, needs no
// lock: commit who does it and until when, then do it. If two try, only one of the commits
// lands, because both expect the same version. See the examples of Store.Update and
// ExclusiveWork.
//
// # Unknown outcomes
//
// A reply can get lost after the server has written. The store then asks the server, for
// [Config].OutcomeTimeout even when ctx has ended, and returns what it finds: the commit has
// landed, or another one was first. If it cannot find out, it returns [ErrUnknownOutcome]. It
// never takes a commit of yours for somebody else's.
//
// After ErrUnknownOutcome call Commit again with the same value and the same changes: it lands
// at most once, however often you repeat it. If you changed the contents and the first commit
// had landed after all, you get a [ConflictError] with Own set: load again, to see what is
// stored. See the example UnknownOutcome.
//
// # Events, spawns and timers
//
// The events, children and timers of a commit wait in the document, as entries, until they
// are delivered. A [Relay] does that, see below.
//
// To deliver without a Relay, use the three queries called sweeps, which list waiting entries,
// oldest first: [Store.PendingOutbox] for events, [Store.PendingSpawns] for children, and
// [Store.DueTimers]. Their cost depends on what they return, not on what is stored. Deliver an
// entry first, then remove it by [Store.AckOutbox], [Store.AckSpawn] or [Store.DeleteTimer]. A
// program that dies in between delivers it again when it is back. So everything is delivered
// at least once, and the receiver has to recognise a second delivery by its EntryID, for
// example as the EventID of Update. [Store.CreateChild] makes a child at most once.
//
// What [Config].Carry returns at a commit goes along with its entries, and Carried gives it back:
// so the trace of a request goes on in the handler. The module otelmongostore does that for
// OpenTelemetry.
//
// An execution that handles an entry of its own, such as a timer, puts it into Changes.Acks:
// the commit then removes it. If the timer was armed again for another time meanwhile, it
// stays. An execution may also cancel a timer, or arm it anew, while a worker is delivering it:
// so look whether the execution still waits for it. See the examples Sweeps and of Changes.
//
// Names with Outbox in them, such as [OutboxEntry], mean the events that wait in the documents
// of executions. Package outbox is another store, for events that are written in one
// transaction with changes in your own collections.
//
// # Leases and relays
//
// [Store.NewRelay] makes a [Relay] from a handler for each kind of entry. Any number of relays,
// in any number of processes, share the work. A relay first writes a lease into the document of
// an execution, so that no other relay delivers for it at the same time. Then it calls the
// handlers, in order: for children, for events, for timers. At last it removes the
// delivered entries and ends the lease, in one update, and any relay may take the next one.
//
// When a handler fails, its entry and all that the execution owes after it wait, and are tried
// again later. An entry that fails for a week is given up, and one that fails with [Permanent]
// at once. It is then a dead letter: [Store.DeadLetters] lists them, [Store.Requeue] gives
// them another chance, and [Store.Discard] removes them. [Store.Stuck] lists what was tried and still waits, with the last error.
// [Relay.Drain] delivers until nothing is due, and returns.
//
// A slow handler may lose its lease to another relay. Its ctx then ends with [ErrLeaseLost] as
// the cause. Each entry carries the Token of its lease; put the entry in Changes.Acks, and the
// commit removes it, or fails with ErrLeaseLost if the lease is gone. So a commit of the same
// execution handles an entry once. Anything else that a handler does may happen twice:
// recognise a second delivery by its EntryID. Package mongostoretest finds handlers that do
// not, and breaks connections and workers in your tests.
//
// To write a relay of your own with leases, use [Store.Claim], which takes them and gives the
// entries, and [Store.Complete], which removes the entries and ends a lease. [Store.Purge]
// deletes executions that are finished and have neither entries nor dead letters. See the
// example Relay.
//
// # Transactions
//
// None is needed. Where there is a replica set, a commit can be part of a transaction
// of yours: pass the context that the driver's WithTransaction gives to its callback.
// Load, LoadForEvent, IsProcessed, Commit, Update, CreateChild, Delete, AckOutbox,
// AckSpawn and DeleteTimer join it. Other methods that read show what is committed; others
// that write refuse, because they would write outside the transaction.
//
// The driver may run the callback twice: load inside it, and drop the value after an abort,
// because its version has moved in memory. Name the callback's context ctx as well, so
// that it hides the outer one, with which you would write outside the transaction. Inside a
// transaction the store retries nothing and asks for no outcome; the driver's error comes
// back with its labels. Commit the transaction with write concern majority, the
// driver's default: the store reads with majority, and after a weaker commit would
// not see it at once. See the example Transactions.
//
// # Listing
//
// [Store.List] gives executions page by page, in the order of their ids, and filters on the
// server. Every execution that exists all the while appears exactly once. [Store.All] iterates
// over the pages. An execution whose type is [Labeled] can also be found by fields of its own.
// [Store.Inspect] shows one whole document, [Store.ReadTrace] its timeline. Listings and sweeps
// go past a document that cannot be read: its row in a listing has Err, and a sweep tells
// Config.OnDamaged. See the examples of Store.List, Store.All and Labeled.
//
// # Limits
//
// A document cannot pass 16 MiB ([ErrTooLarge]), with the entries that wait in it;
// Config.WarnBytes warns earlier. An execution remembers the ids of the newest
// Config.ProcessedMax events that it handled (1000); an older one that comes in again is
// handled again. Times are by Config.Clock, never the server's, and kept to the microsecond or
// finer. Delivery is at least once.
//
// A commit keeps the members of the stored snapshot that its type does not have, because a newer
// program may have written them. Changes.ReplaceSnapshot erases them.
//
// See the example Limits.
package mongostore
