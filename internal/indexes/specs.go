package indexes

import "slices"

// Executions are those of the executions collection. The partial ones hold only documents that
// owe something, are finished or have labels, so any other execution costs them nothing. They are
// not sparse, because the planner leaves sparse indexes aside for clients that are held to the Stable
// API. What replaces a sparse one has another name: Setup of commit 374b649 refuses the old name for
// anything else.
var Executions = []Spec{
	// For List, by status, definition, parent or labels.
	{Name: "status_id", Keys: Ascending("status", "_id")},
	{Name: "definition_id", Keys: Ascending("definition_id", "_id")},
	{Name: "definition_status_id", Keys: Ascending("definition_id", "status", "_id")},
	{Name: "parent_id", Keys: Ascending("parent_id", "_id")},
	{Name: "labels_id", Keys: Ascending("labels", "_id"), Only: "labels"},
	// For the sweeps: PendingOutbox, PendingSpawns, DueTimers.
	{Name: "outbox_seq_partial", Keys: Ascending("outbox.seq"), Only: "outbox.seq", Replaces: "outbox_seq"},
	{Name: "spawns_seq_partial", Keys: Ascending("spawns.seq"), Only: "spawns.seq", Replaces: "spawns_seq"},
	{Name: "timer_at_partial", Keys: Ascending("timer_at"), Only: "timer_at", Replaces: "timer_at"},
	// For Claim, and so for every relay, and for Stats.
	{Name: "due_at_partial", Keys: Ascending("due_at"), Only: "due_at", Replaces: "due_at"},
	// For Purge.
	{Name: "finished_at_id", Keys: Ascending("finished_at", "_id"), Only: "finished_at"},
	// For DeadLetters and Stats.
	{Name: "id_dead_at", Keys: Ascending("_id", "dead_at"), Only: "dead_at"},
	// For Stuck.
	{Name: "stuck_at_id", Keys: Ascending("stuck_at", "_id"), Only: "stuck_at"},
}

// RequiredDeliveries are the indexes of the deliveries. Each leaves out the deliveries that lack
// the field Only. So the first does not grow with what waits or is finished, and a claim costs
// the same however much that is.
var RequiredDeliveries = []Spec{
	{Name: "claim", Keys: Ascending("handler", "due_at", "_id"), Only: "due_at"},             // what is due, for Claim and the bus
	{Name: "active", Keys: Ascending("active_lane"), Only: "active_lane"},                    // what can be claimed, or is leased, in a lane
	{Name: "waiting", Keys: Ascending("waiting_lane", "sequence"), Only: "waiting_lane"},     // what comes next in a lane
	{Name: "stuck", Keys: Ascending("stuck_at", "_id"), Only: "stuck_at"},                    // what was tried in vain, for Stuck
	{Name: "suspect", Keys: Ascending("suspect_since", "_id"), Only: "suspect_since"},        // for repairs
	{Name: "finished", Keys: Ascending("status", "finished_at", "_id"), Only: "finished_at"}, // for Purge, List and Stats
	{Name: "by_key", Keys: Ascending("key", "sequence", "_id"), Only: "key"},                 // for Append, Purge and List
}

// Deliveries adds the index for the scheduled purge. The monitor refuses to work without one of
// RequiredDeliveries, and must not do so on a database that an earlier release has set up.
var Deliveries = append(slices.Clip(RequiredDeliveries),
	Spec{Name: "retention", Keys: Ascending("handler", "status", "finished_at", "_id"), Only: "finished_at"})
