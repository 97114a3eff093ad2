package indexes

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Executions lists the indexes of the executions collection. Several are partial, so that they omit the
// executions that lack the indexed field.
//
// Older databases have sparse indexes instead, which the query planner ignores for strict Stable API clients. The partial indexes have
// other names, so that they can be built before the sparse ones are dropped.
var Executions = []Spec{
	// For List, by status, definition, parent or labels.
	{Name: "status_id", Keys: Ascending("status", "_id")},
	{Name: "definition_id", Keys: Ascending("definition_id", "_id")},
	{Name: "definition_status_id", Keys: Ascending("definition_id", "status", "_id")},
	{Name: "parent_id", Keys: Ascending("parent_id", "_id")},
	{Name: "labels_id", Keys: Ascending("labels", "_id"), PartialField: "labels"},
	// For the scans across all executions: PendingOutbox, PendingSpawns, DueTimers.
	{Name: "outbox_seq_partial", Keys: Ascending("outbox.seq"), PartialField: "outbox.seq", Replaces: "outbox_seq"},
	{Name: "spawns_seq_partial", Keys: Ascending("spawns.seq"), PartialField: "spawns.seq", Replaces: "spawns_seq"},
	{Name: "timer_at_partial", Keys: Ascending("timer_at"), PartialField: "timer_at", Replaces: "timer_at"},
	// For Claim (and therefore every relay) and Stats. It also finds paused executions.
	// If no relay runs, an execution that has emitted an event stays in this index until a claim or Adopt recomputes its due_at.
	{Name: "due_at_partial", Keys: Ascending("due_at"), PartialField: "due_at", Replaces: "due_at"},
	// For Purge.
	{Name: "finished_at_id", Keys: Ascending("finished_at", "_id"), PartialField: "finished_at"},
	// For DeadLetters and Stats.
	{Name: "id_dead_at", Keys: Ascending("_id", "dead_at"), PartialField: "dead_at"},
	// For Stuck.
	{Name: "stuck_at_id", Keys: Ascending("stuck_at", "_id"), PartialField: "stuck_at"},
}

// Limits lists the indexes of the collection that holds the limits of a queue.
var Limits = []Spec{{Name: "due_at_partial", Keys: Ascending("due_at"), PartialField: "due_at"}}

// The indexes of the runs that wait for a slot of a limit. OldestTickets covers each run's oldest group of waiting tickets. It has
// one entry per run, so it can provide a sort order, even across shards. OtherTickets is a multikey index for the remaining groups,
// which a run has if its branches wait with different limits, keys or priorities.
var (
	OldestTickets = ticketIndex("tickets", "tickets")
	OtherTickets  = ticketIndex("tickets_others", "tickets.others")
	// Tickets lists the indexes that the runs of a queue need in addition to Executions if the queue has limits.
	Tickets = []Spec{OldestTickets, OtherTickets}
)

// The indexes for listing the runs of a queue. Without them, lists are in ID order instead of by start time, and the count of
// failing runs omits a run whose retry is waiting for a slot.
var (
	// RunsByStart serves every filter by workflow and status. A query lists the wanted values of the leading fields with $in, and the
	// server merges those index ranges in the order of run.started_at.
	RunsByStart = Spec{Name: "run_started", Keys: Ascending("definition_id", "status", "run.kind", "run.started_at", "_id")}
	RunsByLabel = Spec{Name: "run_labels", Keys: Ascending("labels", "run.started_at", "_id"), PartialField: "labels"}
	FailingRuns = Spec{Name: "run_failing", Keys: Ascending("run.failing.stuck_at", "_id"), PartialField: "run.failing.stuck_at"}
	// FailedRuns finds the runs that failed or timed out in a period, without examining those that succeeded. Its keys descend, so that a
	// hint cannot confuse it with the index of all finished executions.
	FailedRuns = Spec{
		Name: "run_failed", Keys: bson.D{{Key: "finished_at", Value: int32(-1)}, {Key: "_id", Value: int32(-1)}},
		PartialField: "status", OnlyValues: []string{"CANCELLED", "FAILED"},
	}
	RunLists = []Spec{RunsByStart, RunsByLabel, FailingRuns, FailedRuns}
)

// RunsByParent finds the unfinished children of a run. It omits the runs without a parent, whose parent_id is null. Without this
// index, a run that cancels its attached children as it ends would also have to examine every finished child that has its ID as
// parent_id.
var RunsByParent = Spec{Name: "run_children", Keys: Ascending("parent_id", "finished_at"), PartialField: "parent_id", OnlyStrings: true}

// Runs lists the indexes that the runs of a queue have in addition to Executions.
var Runs = append(slices.Clip(RunLists), RunsByParent)

func ticketIndex(name, path string) Spec {
	keys := bson.D{{Key: path + ".limit", Value: int32(1)}, {Key: path + ".priority", Value: int32(-1)}}
	return Spec{Name: name, Keys: append(keys, Ascending(path+".key", path+".first")...), PartialField: path + ".limit"}
}

// RequiredDeliveries lists the essential indexes of the deliveries collection. All are partial, so the cost
// of a claim does not grow with the number of deliveries that are finished or queued behind another delivery.
// Stats also uses the index named "claim", and List the one named "waiting".
var RequiredDeliveries = []Spec{
	// For the due deliveries, for Claim and the bus.
	{Name: "claim", Keys: Ascending("handler", "due_at", "_id"), PartialField: "due_at"},
	// For the claimable or leased deliveries of a handler and key.
	{Name: "active", Keys: Ascending("active_lane"), PartialField: "active_lane"},
	// For the next delivery of a handler and key.
	{Name: "waiting", Keys: Ascending("waiting_lane", "sequence"), PartialField: "waiting_lane"},
	// For the failing deliveries, for Stuck.
	{Name: "stuck", Keys: Ascending("stuck_at", "_id"), PartialField: "stuck_at"},
	// For the deliveries whose queue must be checked for a stall.
	{Name: "suspect", Keys: Ascending("suspect_since", "_id"), PartialField: "suspect_since"},
	// For Purge, List and Stats.
	{Name: "finished", Keys: Ascending("status", "finished_at", "_id"), PartialField: "finished_at"},
	// For Append, Purge and List.
	{Name: "by_key", Keys: Ascending("key", "sequence", "_id"), PartialField: "key"},
}

// Deliveries is RequiredDeliveries plus an index for the scheduled purge. That index is optional, so that the
// monitor still runs on older databases, which lack it.
var Deliveries = append(slices.Clip(RequiredDeliveries),
	Spec{Name: "retention", Keys: Ascending("handler", "status", "finished_at", "_id"), PartialField: "finished_at"})
