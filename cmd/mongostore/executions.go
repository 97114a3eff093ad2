package main

import (
	"context"
	"encoding/json"
	"errors"
	"iter"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// executions is the store of the root package as a keeper.
type executions struct {
	*mongostore.Store
	app *app
}

func (x *executions) stats(ctx context.Context) (stats, error) {
	s, err := x.Stats(ctx)
	return stats{oldestDue: s.OldestDue, counts: []count{
		{"pending", s.Pending, "executions owe something, now or later", ""},
		{"due", s.Due, "of them are due: a relay can take them now", ""},
		{"leased", s.Leased, "are held by a relay", ""},
		{"long_running", s.LongRunning, "of those have a long-running handler, which may hang", "stuck"},
		{"backing_off", s.BackingOff, "were tried, and wait for the next try", "stuck"},
		{"dead", s.Dead, "entries were given up", "dead -causes"},
	}}, err
}

// execution is a row of a listing. The names of its fields are for scripts, and stay as they are.
type execution struct {
	ID         string            `json:"id"`
	Definition string            `json:"definition,omitempty"`
	Parent     string            `json:"parent,omitempty"`
	Status     string            `json:"status,omitempty"`
	Outcome    string            `json:"outcome,omitempty"`
	ActivePath string            `json:"active_path,omitempty"`
	Labels     map[string]string `json:"labels,omitempty"`
	Version    int64             `json:"version"`
	UpdatedAt  time.Time         `json:"updated_at,omitzero"`
	FinishedAt time.Time         `json:"finished_at,omitzero"`
	Damage     string            `json:"damage,omitempty"`
}

func executionOf(s mongostore.Summary) execution {
	row := execution{
		ID: s.ID, Definition: s.DefinitionID, Parent: s.ParentID, Status: s.Status, Outcome: s.Outcome, ActivePath: s.ActivePath,
		Labels: s.Labels(), Version: s.Version, UpdatedAt: s.UpdatedAt, FinishedAt: s.FinishedAt,
	}
	if s.Err != nil {
		row.Damage = s.Err.Error()
	}
	return row
}

func (x *executions) columns() []string { return []string{"UPDATED", "STATUS", "DEFINITION", "ID"} }

// cells put the id last: it is what is copied, and may be long.
func (e execution) cells(a *app) []string {
	status := e.Status
	if e.Damage != "" {
		status = "(damaged)"
	}
	const most = 24
	return []string{a.ago(e.UpdatedAt), cut(line(status), most), cut(line(e.Definition), most), word(e.ID)}
}

func (x *executions) rows(ctx context.Context, f filter) iter.Seq2[row, error] {
	return func(yield func(row, error) bool) {
		for s, err := range x.All(ctx, f.ofExecutions()) {
			if !yield(executionOf(s), err) {
				return
			}
		}
	}
}

// entryOf is what the store's entry tells of itself.
func entryOf(owed mongostore.Entry, attempts int) entry {
	e := entry{ID: owed.EntryID(), Attempts: attempts, owed: owed}
	switch owed := owed.(type) {
	case mongostore.OutboxEntry:
		e.Kind, e.Execution, e.Target = "event", owed.ExecutionID, owed.TargetID
	case mongostore.SpawnEntry:
		e.Kind, e.Execution, e.Target = "child", owed.ParentID, owed.ChildID
	case mongostore.Timer:
		e.Kind, e.Execution, e.Target, e.DueAt = "timer", owed.ExecutionID, owed.Path, owed.FireAt
	}
	return e
}

// withContent adds the event, or the input of a child.
func (e entry) withContent() entry {
	switch owed := e.owed.(type) {
	case mongostore.OutboxEntry:
		e.Content = jsonOr(owed.Event)
	case mongostore.SpawnEntry:
		e.Content = extended(owed.Input)
	}
	return e
}

// jsonOr is JSON text as it is, and what another codec has made as base64.
func jsonOr(data []byte) json.RawMessage {
	if len(data) > 0 && !json.Valid(data) {
		data, _ = json.Marshal(data) // bytes always encode
	}
	return data
}

// extended is a BSON document as JSON; nil: it cannot be read.
func extended(doc bson.Raw) json.RawMessage {
	text, err := bson.MarshalExtJSON(doc, false, false)
	if err != nil {
		return nil
	}
	return text
}

func entryOfStuck(s mongostore.Stuck) entry {
	e := entryOf(s.Entry, s.Attempts)
	if s.EntryGone {
		e.ID, e.Kind = e.Execution, "execution"
	}
	e.Error, e.FailingSince, e.DueAt = s.LastError, s.Since, s.RetryAt
	e.LeasedUntil, e.RunningSince = s.LeasedUntil, s.RunningSince
	return e
}

func entryOfLetter(l mongostore.DeadLetter) entry {
	e := entryOf(l.Entry, l.Attempts)
	e.Error, e.BuriedAt, e.DueAt = l.Cause, l.BuriedAt, time.Time{}
	return e
}

func (x *executions) stuckEntries(ctx context.Context) iter.Seq2[entry, error] {
	return paged(entryOfStuck, func(cursor string) ([]mongostore.Stuck, string, error) {
		page, err := x.Stuck(ctx, mongostore.StuckOptions{Cursor: cursor})
		if err != nil {
			return nil, "", err
		}
		return page.Items, page.Next, nil
	})
}

func (x *executions) deadEntries(ctx context.Context, s selection) iter.Seq2[entry, error] {
	return s.of(paged(entryOfLetter, func(cursor string) ([]mongostore.DeadLetter, string, error) {
		page, err := x.DeadLetters(ctx, mongostore.DeadLetterOptions{ExecutionID: s.execution, Cursor: cursor})
		if err != nil {
			return nil, "", err
		}
		return page.Items, page.Next, nil
	}))
}

// paged goes through the pages of a listing.
func paged[T any](read func(T) entry, next func(cursor string) ([]T, string, error)) iter.Seq2[entry, error] {
	return func(yield func(entry, error) bool) {
		for cursor, more := "", true; more; more = cursor != "" {
			items, after, err := next(cursor)
			if err != nil {
				yield(entry{}, err)
				return
			}
			for _, item := range items {
				if !yield(read(item), nil) {
					return
				}
			}
			cursor = after
		}
	}
}

func (x *executions) deadEntry(ctx context.Context, id string) (entry, error) {
	if owner := ownerOf(id); owner != "" {
		for e, err := range x.deadEntries(ctx, selection{execution: owner}) {
			if err != nil || e.ID == id {
				return e, err
			}
		}
	}
	return entry{}, missing("dead letter", id, "dead")
}

func (x *executions) owedEntry(ctx context.Context, id string) (entry, error) {
	in, err := x.Inspect(ctx, ownerOf(id))
	if errors.Is(err, mongostore.ErrNotFound) || errors.Is(err, mongostore.ErrInvalid) {
		return entry{}, missing("entry", id, "stuck")
	}
	if err != nil {
		return entry{}, err
	}
	for _, e := range owedBy(in) {
		if e.ID == id {
			return e, nil
		}
	}
	return entry{}, missing("entry", id, "stuck")
}

// owedBy are the entries of an execution, in the order of delivery. Of the first it tells how it fares.
func owedBy(in *mongostore.Inspection) (all []entry) {
	for _, e := range in.Spawns {
		all = append(all, entryOf(e, 0))
	}
	for _, e := range in.Outbox {
		all = append(all, entryOf(e, 0))
	}
	for _, e := range in.Timers {
		all = append(all, entryOf(e, 0))
	}
	if in.Stuck != nil && !in.Stuck.EntryGone {
		first := entryOfStuck(*in.Stuck)
		if i := slices.IndexFunc(all, func(e entry) bool { return e.ID == first.ID }); i >= 0 {
			all[i] = first
		}
	}
	return all
}

func missing(what, id, see string) error {
	return &failure{exitMissing, "there is no " + what + " " + word(id), "`mongostore " + see + "` has their ids"}
}

// ownerOf gives the id of the execution in that of an entry. What is no such id gives nothing.
func ownerOf(id string) string {
	kind, rest, _ := strings.Cut(id, ":")
	parts := strings.Split(rest, ":")
	behind := 1 // a number
	if kind == "timeout" {
		behind = 2 // the path, and a time, which is never a whole number without a point
		if colons, err := strconv.Atoi(parts[len(parts)-1]); err == nil && colons > 0 {
			behind = 3 + colons // the path has so many
		}
	}
	if behind >= len(parts) {
		return ""
	}
	return strings.Join(parts[:len(parts)-behind], ":")
}

func (x *executions) requeue(ctx context.Context, some []entry) (int, error) {
	owed := make([]mongostore.Entry, len(some))
	for i, e := range some {
		owed[i] = e.owed
	}
	return x.Requeue(ctx, owed...)
}

func (x *executions) bury(ctx context.Context, e entry, cause error) error {
	return x.Bury(ctx, e.owed, cause)
}

func (x *executions) finished(ctx context.Context, p purging) (int64, error) {
	opts := p.ofExecutions()
	opts.Batch = 50_000 // saves round trips
	return admin.ForStore(x.Store).CountPurgeable(ctx, opts)
}

func (x *executions) purge(ctx context.Context, p purging) (int64, error) {
	return x.Purge(ctx, p.ofExecutions())
}

func (p purging) ofExecutions() mongostore.PurgeOptions {
	return mongostore.PurgeOptions{FinishedBefore: p.before, KeepWhileParentRuns: p.keepChildren}
}
