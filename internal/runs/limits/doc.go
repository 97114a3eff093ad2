// Package limits enforces the concurrency and rate limits of package flow across processes. docs/design.md#limits explains the design.
//
// The package uses these terms:
//
//   - A limit has a total quota, and a quota for each key, such as a tenant. The program declares the quotas, and an operator can
//     override them. Each limit is stored as one execution of a mongostore.Store.
//   - A slot is the permission for one run or step to execute under a limit.
//   - A ticket is a request for a slot. It is stored in its run, and is removed when the work ends.
//   - A waiter is an index entry for the waiting tickets of one run that have the same limit, key and priority. A run's oldest
//     waiter is in the index OldestTickets, and any further ones are in OtherTickets.
//   - A holder is the limit's entry for a ticket that has a slot.
//   - To admit a ticket is to record in its run that it has a slot. The work can then begin, which a rate counts as one start for
//     each unit of the ticket's cost.
//   - A pass drops the holders whose tickets are gone, chooses waiting tickets for the free slots, commits the limit, and only then
//     admits those tickets. Begin reading at admissionPass.run.
//   - A nudge is a request for a pass. A process whose Server is running performs that pass itself; see direct.go. Otherwise the nudge is
//     stored, and any Server takes the lease on the limit and performs the pass.
//   - A large limit is split: it keeps most holders and starts in records, which are further documents. See split.go.
//
// Two passes cannot assign the same slot, because only one of their commits of the limit succeeds. The quotas therefore hold even if
// a nudge is lost, and need no lease. A Server also polls for limits with waiting tickets, so a crash cannot leave a needed slot taken.
//
// Admitted work is not spread evenly over processes. One engine takes it until all its workers are busy.
//
// The limits have a store and a relay of their own, so a pass never waits for the workers that execute runs.
//
// Splitting first copies holders to records, and then removes them from the main document. Slots are still assigned only by a
// compare-and-swap on the main document, so the quotas of a split limit hold too.
package limits
