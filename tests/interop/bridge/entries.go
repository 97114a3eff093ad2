package main

import (
	"context"
	"encoding/json"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/tests/interop"
)

type empty struct{}

func (b *bridge) readTrace(ctx context.Context, args idArgs) ([]json.RawMessage, error) {
	var steps []bson.Raw
	if err := b.store.ReadTrace(ctx, args.ID, &steps); err != nil {
		return nil, err
	}
	out := []json.RawMessage{}
	for _, step := range steps {
		text, err := interop.JSONFromDocument(step)
		if err != nil {
			return nil, err
		}
		out = append(out, text)
	}
	return out, nil
}

func (b *bridge) appendTrace(ctx context.Context, args struct {
	ID   string
	Step json.RawMessage
}) (empty, error) {
	step, err := interop.DocumentFromJSON(args.Step)
	if err != nil {
		return empty{}, err
	}
	return empty{}, b.store.AppendTrace(ctx, args.ID, step)
}

type outboxEntry struct {
	Seq      int64   `json:"seq"`
	TargetID *string `json:"target_id"`
	Event    string  `json:"event"`
}

func (b *bridge) pendingOutbox(ctx context.Context, _ empty) ([]outboxEntry, error) {
	entries, err := b.store.PendingOutbox(ctx, noLimit)
	out := []outboxEntry{}
	for _, e := range entries {
		out = append(out, outboxEntry{Seq: e.Seq, TargetID: orNull(e.TargetID), Event: string(e.Event)})
	}
	return out, err
}

type seqArgs struct{ Seq int64 }

// ackOutbox looks up the entry first, because mongostore acknowledges by execution ID and sequence number,
// and harel by sequence number alone.
func (b *bridge) ackOutbox(ctx context.Context, args seqArgs) (empty, error) {
	entries, err := b.store.PendingOutbox(ctx, noLimit)
	if err != nil {
		return empty{}, err
	}
	for _, e := range entries {
		if e.Seq == args.Seq {
			return empty{}, b.store.AckOutbox(ctx, e)
		}
	}
	return empty{}, nil
}

type spawnEntry struct {
	Seq      int64           `json:"seq"`
	ParentID string          `json:"parent_id"`
	ChildID  string          `json:"child_id"`
	RootPath string          `json:"root_path"`
	Context  json.RawMessage `json:"context"`
}

func (b *bridge) pendingSpawns(ctx context.Context, _ empty) ([]spawnEntry, error) {
	entries, err := b.store.PendingSpawns(ctx, noLimit)
	if err != nil {
		return nil, err
	}
	out := []spawnEntry{}
	for _, e := range entries {
		input, err := interop.JSONFromDocument(e.Input)
		if err != nil {
			return nil, err
		}
		out = append(out, spawnEntry{Seq: e.Seq, ParentID: e.ParentID, ChildID: e.ChildID, RootPath: e.RootPath, Context: input})
	}
	return out, nil
}

func (b *bridge) ackSpawn(ctx context.Context, args seqArgs) (empty, error) {
	entries, err := b.store.PendingSpawns(ctx, noLimit)
	if err != nil {
		return empty{}, err
	}
	for _, e := range entries {
		if e.Seq == args.Seq {
			return empty{}, b.store.AckSpawn(ctx, e)
		}
	}
	return empty{}, nil
}

func (b *bridge) dueTimers(ctx context.Context, args struct{ Now float64 }) ([][3]any, error) {
	due, err := b.store.DueTimers(ctx, interop.TimeOf(args.Now), noLimit)
	out := [][3]any{}
	for _, t := range due {
		out = append(out, [3]any{t.ExecutionID, t.Path, formatFireAt(t)})
	}
	return out, err
}

// formatFireAt returns the timer's stored time as Python formats it, taken from the part of EntryID after the
// path.
func formatFireAt(t mongostore.Timer) json.Number {
	rest := strings.TrimPrefix(t.EntryID(), "timeout:"+t.ExecutionID+":"+t.Path+":")
	at, _, _ := strings.Cut(rest, ":")
	return json.Number(at)
}

func (b *bridge) deleteTimer(ctx context.Context, args struct {
	ID, Path string
	FireAt   float64 `json:"fire_at"`
}) (empty, error) {
	return empty{}, b.store.DeleteTimer(ctx, mongostore.Timer{ExecutionID: args.ID, Path: args.Path, FireAt: interop.TimeOf(args.FireAt)})
}
