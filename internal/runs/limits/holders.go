package limits

import (
	"context"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file reads the runs that hold slots.

// runState is the part of a run that decides whether it keeps its slots. The zero value stands for a run that does not exist.
type runState struct {
	version                  int64
	updatedAt                time.Time
	status                   string
	isBlocked                bool
	countsAsStuckAt          time.Time // when a blocked run starts to need an operator; until then, a deploy may still fix it
	isPaused, isDeadLettered bool
	isLeased                 bool              // a worker may be executing a step of the run
	ticketStates             map[string]string // "waiting", "admitted" or "begun", by ticket ID
	runLevelTicketID         string            // the ticket of the run as a whole, as opposed to the tickets of its steps
}

func (r runState) isFinished() bool { return runformat.IsFinished(r.status) }

// hasReleased reports whether the slot of h is free. A terminated run keeps its slots while it is leased, because a worker may still be
// executing its step. Freeing them at once could let more steps execute than Concurrency allows.
func (r runState) hasReleased(h holder) bool {
	state, exists := r.ticketStates[h.Ticket]
	return !exists || r.isFinished() && (state == runformat.TicketWaiting || !r.isLeased)
}

// needsSlot reports whether the run still has a use for the slot of h. An unfinished run always keeps the slot of its run-level ticket. It
// keeps the slot of a step unless the run has no lease and cannot execute steps soon. The run must have the ticket of h.
func (r runState) needsSlot(h holder) bool {
	return !r.isFinished() && (h.Ticket == r.runLevelTicketID || r.isLeased || !r.cannotRunStepsSoon())
}

// cannotRunStepsSoon reports whether the run is paused, dead-lettered or suspended, so that slots for its steps would go unused. A run that
// a bug blocks has the same status as a suspended run, but does not count as suspended here.
func (r runState) cannotRunStepsSoon() bool {
	return r.isPaused || r.isDeadLettered || runformat.IsSuspended(r.status) && !r.isBlocked
}

// mayPredateTicket reports whether r lacks the ticket of h and may be a stale read from before that ticket was issued. Comparing versions
// is not enough, because a stale read can show a deleted run that had the same ID and a higher version.
func (r runState) mayPredateTicket(h holder) bool {
	return r.ticketStates[h.Ticket] == "" && (r.version < max(h.Version, 1) || r.updatedAt.Before(IssuedAt(h.Ticket)))
}

var runStateProjection = append(
	projectionOf("version", "updated_at", "status", "definition_id", "paused_at", "dead_at", "run.failing.stuck_at",
		"tickets.states", "tickets.own", "lease.token", "lease.until", "lease.revoked_until"),
	bson.E{Key: "blocked", Value: rawbson.Op("$eq", bson.A{"$active_path", runformat.BlockedCall})})

// maxIDsPerRead is the number of run IDs in one query. Even with the longest IDs, the query stays far below MongoDB's 16 MiB.
const maxIDsPerRead = 5000

// readRunStates reads runs by ID. It fails if a shard is unavailable, because in a partial result that shard's runs would seem deleted and
// lose their slots. If mustBeCurrent is set, it asks for a read that a former primary, whose data may be stale, cannot answer.
func (s *Set) readRunStates(ctx context.Context, ids []string, mustBeCurrent bool) (map[string]runState, error) {
	runs := make(map[string]runState, len(ids))
	pausedWorkflows, err := s.runStore.PausedDefinitions(ctx)
	if err != nil {
		return nil, err
	}
	// Take the time before the read. If it were taken after a slow read, a lease that was renewed meanwhile would seem to have expired.
	now := s.now()
	for ids := range slices.Chunk(ids, maxIDsPerRead) {
		q := document.Query{Filter: document.AnyID(ids), Fields: runStateProjection, Hint: document.OnlyID}
		docs, err := s.runStore.FindAsLoad(ctx, q, mustBeCurrent)
		if err != nil {
			return nil, err
		}
		for _, doc := range docs {
			r := parseRunState(doc, now)
			r.isPaused = r.isPaused || slices.Contains(pausedWorkflows, rawbson.String(doc.Lookup("definition_id")))
			runs[rawbson.String(doc.Lookup("_id"))] = r
		}
	}
	return runs, nil
}

func parseRunState(doc bson.Raw, now time.Time) runState {
	r := runState{status: rawbson.String(doc.Lookup("status")), ticketStates: map[string]string{}}
	r.isDeadLettered = !rawbson.IsMissing(doc.Lookup("dead_at"))
	r.version, _ = rawbson.WholeNumber(doc.Lookup("version"))
	updatedAt, _ := document.ReadSeconds(doc.Lookup("updated_at"))
	r.updatedAt = document.Time(updatedAt)
	r.isBlocked, _ = doc.Lookup("blocked").BooleanOK()
	stuckAt, _ := document.ReadSeconds(rawbson.Field(rawbson.LookupNested(doc, "run", "failing"), "stuck_at"))
	r.countsAsStuckAt = document.Time(stuckAt)
	_, r.isPaused = document.PausedSince(doc)
	lease := document.LeaseOf(doc)
	revokedUntil, _ := document.ReadSeconds(rawbson.LookupNested(doc, "lease", "revoked_until")) // until then, a step may still be running
	r.isLeased = lease.Token != "" && lease.Until > document.Seconds(now) || revokedUntil > document.Seconds(now)
	states, _ := rawbson.LookupNested(doc, "tickets", "states").DocumentOK()
	for state := range rawbson.Elements(states) {
		r.ticketStates[state.Key()] = rawbson.String(state.Value())
	}
	r.runLevelTicketID = rawbson.String(rawbson.LookupNested(doc, "tickets", "own"))
	return r
}

// readRunsOfHolders returns the state of each holder's run, by run ID. During a failover, the former primary may return a run without its
// newest ticket, and the pass would then assign that ticket's slot a second time. A run that seems missing or older than its ticket is
// therefore read again, in a way that a former primary cannot answer.
func (s *Set) readRunsOfHolders(ctx context.Context, holders []holder) (map[string]runState, error) {
	runs, err := s.readRunStates(ctx, distinctRunIDs(holders, func(holder) bool { return true }), false)
	if err != nil {
		return nil, err
	}
	possiblyStale := distinctRunIDs(holders, func(h holder) bool { return runs[h.Run].mayPredateTicket(h) })
	current, err := s.readRunStates(ctx, possiblyStale, true)
	for _, id := range possiblyStale {
		runs[id] = current[id]
	}
	return runs, err
}

func distinctRunIDs(holders []holder, isWanted func(holder) bool) (ids []string) {
	for _, h := range holders {
		if isWanted(h) {
			ids = append(ids, h.Run)
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// IsLeased reports whether a worker may still be executing a step of the run.
func (s *Set) IsLeased(ctx context.Context, id string) (bool, error) {
	runs, err := s.readRunStates(ctx, []string{id}, false)
	return runs[id].isLeased, err
}

// withoutTicketsOf returns the holders in all whose ticket ID does not occur in others. It overwrites the contents of all.
func withoutTicketsOf(all, others []holder) []holder {
	isOther := make(map[string]bool, len(others))
	for _, h := range others {
		isOther[h.Ticket] = true
	}
	return slices.DeleteFunc(all, func(h holder) bool { return isOther[h.Ticket] })
}
