package main

import (
	"context"
	"encoding/json"
	"errors"
	"iter"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
)

type executionBackend struct {
	*admin.Executions
	app    *app
	engine *flow.Engine // nil unless Store holds a queue of workflow runs

	deadByOwner, pendingByOwner entryCache
	schedulesToStop             int // how many of the runs selected for cancel or terminate are schedules
}

func (x *executionBackend) readStats(ctx context.Context) (storeStats, error) {
	s, err := x.Stats(ctx)
	return x.describeStats(s), err
}

func (x *executionBackend) describeStats(s mongostore.Stats) storeStats {
	return storeStats{oldestDueAt: s.OldestDue, counts: []namedStatistic{
		{"pending", s.Pending, "executions with pending entries (due now or later)", ""},
		{"due", s.Due, "due (a relay can claim them now)", ""},
		{"leased", s.Leased, "leased by a relay", x.app.queueCommand("stats -running")},
		{"long_running", s.LongRunning, "long-running (the handler may be hung)", x.app.queueCommand("stuck")},
		{"backing_off", s.BackingOff, "backing off until the next attempt", x.app.queueCommand("stuck")},
		{"dead", s.Dead, "dead-lettered entries", x.app.queueCommand("dead -causes")},
		{"paused", s.Paused, "paused", x.app.queueCommand("list -paused")},
	}}
}

func newEntry(source mongostore.Entry, attempts int) pendingOrDeadEntry {
	e := pendingOrDeadEntry{ID: source.EntryID(), Execution: admin.ExecutionIDOf(source), Attempts: attempts, storeEntry: source}
	switch source := source.(type) {
	case mongostore.OutboxEntry:
		e.Kind = "event"
		e.Target = source.TargetID
		e.position = source.Seq
	case mongostore.SpawnEntry:
		e.Kind = "child"
		e.Target = source.ChildID
		e.position = source.Seq
	case mongostore.Timer:
		e.Kind = "timer"
		e.Target = source.Path
		e.DueAt = source.FireAt
		e.position = source.FireAt.UnixMicro()
	}
	return e
}

// withPayloadJSON returns e with Content set to the event's payload or the child execution's input.
func (e pendingOrDeadEntry) withPayloadJSON() pendingOrDeadEntry {
	switch source := e.storeEntry.(type) {
	case mongostore.OutboxEntry:
		e.Content = jsonOrBase64(source.Event)
	case mongostore.SpawnEntry:
		e.Content = toExtendedJSON(source.Input)
	}
	return e
}

// jsonOrBase64 returns data unchanged if it is valid JSON, and otherwise as a JSON string in base64.
func jsonOrBase64(data []byte) json.RawMessage {
	if len(data) > 0 && !json.Valid(data) {
		data, _ = json.Marshal(data) // marshaling a byte slice cannot fail
	}
	return data
}

// toExtendedJSON converts doc to relaxed Extended JSON, or returns nil if doc is malformed.
func toExtendedJSON(doc bson.Raw) json.RawMessage {
	text, err := bson.MarshalExtJSON(doc, false, false)
	if err != nil {
		return nil
	}
	return text
}

func entryFromStuckReport(s mongostore.Stuck) pendingOrDeadEntry {
	e := newEntry(s.Entry, s.Attempts)
	if s.EntryGone {
		// The entry was removed while its handler was running, so only the execution can be shown.
		e.ID = e.Execution
		e.Kind = "execution"
	}
	e.Error = s.LastError
	e.FailingSince = s.Since
	e.DueAt = s.RetryAt
	e.LeasedUntil = s.LeasedUntil
	e.RunningSince = s.RunningSince
	e.PausedAt = s.PausedAt
	return e
}

func entryFromDeadLetter(l mongostore.DeadLetter) pendingOrDeadEntry {
	e := newEntry(l.Entry, l.Attempts)
	e.Error = l.Cause
	e.BuriedAt = l.BuriedAt
	e.DueAt = time.Time{}
	return e
}

func (x *executionBackend) stuckEntries(ctx context.Context) iter.Seq2[pendingOrDeadEntry, error] {
	return entriesFromAllPages(entryFromStuckReport, func(cursor string) ([]mongostore.Stuck, string, error) {
		page, err := x.Stuck(ctx, mongostore.StuckOptions{Cursor: cursor})
		if err != nil {
			return nil, "", err
		}
		return page.Items, page.Next, nil
	})
}

func (x *executionBackend) deadLetters(ctx context.Context, filter deadLetterFilter) iter.Seq2[pendingOrDeadEntry, error] {
	return filterByCause(entriesFromAllPages(entryFromDeadLetter, func(cursor string) ([]mongostore.DeadLetter, string, error) {
		page, err := x.DeadLetters(ctx, mongostore.DeadLetterOptions{ExecutionID: filter.executionID, Cursor: cursor})
		if err != nil {
			return nil, "", err
		}
		return page.Items, page.Next, nil
	}), filter.causeSubstring)
}

// entriesFromAllPages iterates over all pages that fetchPage returns, and converts each item to an entry.
func entriesFromAllPages[T any](toEntry func(T) pendingOrDeadEntry, fetchPage func(cursor string) ([]T, string, error)) iter.Seq2[pendingOrDeadEntry, error] {
	return func(yield func(pendingOrDeadEntry, error) bool) {
		cursor := ""
		for more := true; more; more = cursor != "" {
			items, after, err := fetchPage(cursor)
			if err != nil {
				yield(pendingOrDeadEntry{}, err)
				return
			}
			for _, item := range items {
				if !yield(toEntry(item), nil) {
					return
				}
			}
			cursor = after
		}
	}
}

// entryCache holds entries by execution ID and entry ID. Without it, looking up all n entries of an execution
// would read that execution n times.
type entryCache map[string]map[string]pendingOrDeadEntry

// find returns the entry with the given ID, which contains the ID of the execution that owns the entry. Unless that execution is cached,
// find calls the function read to get its entries.
func (c *entryCache) find(id string, read func(owner string) ([]pendingOrDeadEntry, error)) (e pendingOrDeadEntry, found bool, err error) {
	owner := admin.ExecutionIDOfEntryID(id)
	byID, cached := (*c)[owner]
	if !cached && owner != "" {
		all, err := read(owner)
		if err != nil {
			return e, false, err
		}
		byID = make(map[string]pendingOrDeadEntry, len(all))
		for _, e := range slices.Backward(all) { // the first entry with an ID wins
			byID[e.ID] = e
		}
		if *c == nil {
			*c = entryCache{}
		}
		const minCached = 10 // reading a smaller execution again is cheaper than keeping its payloads
		if len(all) >= minCached {
			(*c)[owner] = byID
		}
	}
	e, found = byID[id]
	return e, found, nil
}

func (x *executionBackend) findDeadLetter(ctx context.Context, id string) (pendingOrDeadEntry, error) {
	e, found, err := x.deadByOwner.find(id, func(owner string) (all []pendingOrDeadEntry, err error) {
		for e, err := range x.deadLetters(ctx, deadLetterFilter{executionID: owner}) {
			if err != nil {
				return nil, err
			}
			all = append(all, e)
		}
		return all, nil
	})
	if err == nil && !found {
		err = notFoundError("dead letter", id, x.app.queueCommand("dead"))
	}
	return e, err
}

func (x *executionBackend) findPendingEntry(ctx context.Context, id string) (pendingOrDeadEntry, error) {
	e, found, err := x.pendingByOwner.find(id, func(owner string) ([]pendingOrDeadEntry, error) {
		inspection, err := x.Inspect(ctx, owner)
		if err != nil {
			return nil, err
		}
		return pendingEntries(inspection), nil
	})
	if err == nil && !found || errors.Is(err, mongostore.ErrNotFound) || errors.Is(err, mongostore.ErrInvalid) {
		err = notFoundError("entry", id, x.app.queueCommand("stuck"))
	}
	return e, err
}

// pendingEntries returns an execution's undelivered entries in delivery order. Attempts and errors are known
// only for the entry that the execution is stuck on, if any.
func pendingEntries(inspection *mongostore.Inspection) (all []pendingOrDeadEntry) {
	for _, e := range admin.PendingEntries(inspection) {
		all = append(all, newEntry(e, 0))
	}
	if inspection.Stuck != nil && !inspection.Stuck.EntryGone {
		first := entryFromStuckReport(*inspection.Stuck)
		if i := slices.IndexFunc(all, func(e pendingOrDeadEntry) bool { return e.ID == first.ID }); i >= 0 {
			all[i] = first
		}
	}
	return all
}

func notFoundError(noun, id, listCommand string) error {
	fix := "run `" + listCommand + "` to list the IDs"
	return &missingItemError{&exitError{exitNotFound, noun + " " + shellQuoteID(id) + " not found", fix}, id}
}

func (x *executionBackend) requeue(ctx context.Context, batch []pendingOrDeadEntry) (int, error) {
	return x.Requeue(ctx, storeEntriesOf(batch)...)
}

func storeEntriesOf(batch []pendingOrDeadEntry) (entries []mongostore.Entry) {
	for _, e := range batch {
		entries = append(entries, e.storeEntry)
	}
	return entries
}

func (x *executionBackend) moveToDeadLetters(ctx context.Context, e pendingOrDeadEntry, cause error) error {
	return x.Bury(ctx, e.storeEntry, cause)
}

func (x *executionBackend) countPurgeable(ctx context.Context, filter purgeFilter) (int64, error) {
	if err := x.app.checkFinishedStatuses(ctx, filter.finishedBefore); err != nil {
		return 0, err
	}
	opts := filter.toPurgeOptions()
	opts.Batch = 50_000 // large batches save round trips to the server
	return x.CountPurgeable(ctx, opts)
}

func (x *executionBackend) purge(ctx context.Context, filter purgeFilter) (int64, error) {
	return x.Purge(ctx, filter.toPurgeOptions())
}

func (p purgeFilter) toPurgeOptions() mongostore.PurgeOptions {
	return mongostore.PurgeOptions{FinishedBefore: p.finishedBefore}
}
