package main

import (
	"context"
	"encoding/json"
	"errors"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/tests/interop"
)

// bridge implements harel's store operations with mongostore's public API.
type bridge struct{ store *mongostore.Store }

// noLimit is the limit used for harel operations that take none.
const noLimit = 1 << 20

var operations = map[string]func(*bridge, context.Context, json.RawMessage) (any, error){
	"load":            withJSONArgs((*bridge).load),
	"load_for_event":  withJSONArgs((*bridge).loadForEvent),
	"commit":          withJSONArgs((*bridge).commit),
	"is_processed":    withJSONArgs((*bridge).isProcessed),
	"list":            withJSONArgs((*bridge).list),
	"ids_with_prefix": withJSONArgs((*bridge).idsWithPrefix),
	"purge":           withJSONArgs((*bridge).purge),
	"read_trace":      withJSONArgs((*bridge).readTrace),
	"append_trace":    withJSONArgs((*bridge).appendTrace),
	"pending_outbox":  withJSONArgs((*bridge).pendingOutbox),
	"ack_outbox":      withJSONArgs((*bridge).ackOutbox),
	"pending_spawns":  withJSONArgs((*bridge).pendingSpawns),
	"ack_spawn":       withJSONArgs((*bridge).ackSpawn),
	"due_timers":      withJSONArgs((*bridge).dueTimers),
	"delete_timer":    withJSONArgs((*bridge).deleteTimer),
}

// withJSONArgs adapts a bridge method to take its arguments as JSON.
func withJSONArgs[A, R any](do func(*bridge, context.Context, A) (R, error)) func(*bridge, context.Context, json.RawMessage) (any, error) {
	return func(b *bridge, ctx context.Context, raw json.RawMessage) (any, error) {
		var args A
		if len(raw) > 0 {
			if err := json.Unmarshal(raw, &args); err != nil {
				return nil, err
			}
		}
		return do(b, ctx, args)
	}
}

type idArgs struct {
	ID      string
	EventID string `json:"event_id"`
	Version int64
}

// encodeSnapshot returns exe as the JSON text that harel reads.
func encodeSnapshot(exe *interop.Execution) (*string, error) {
	data, err := json.Marshal(exe)
	text := string(data)
	return &text, err
}

func (b *bridge) load(ctx context.Context, args idArgs) (*string, error) {
	var exe interop.Execution
	err := b.store.Load(ctx, args.ID, &exe)
	if errors.Is(err, mongostore.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return encodeSnapshot(&exe)
}

type loadResult struct {
	Data *string `json:"data"`
	Seen bool    `json:"seen"`
}

func (b *bridge) loadForEvent(ctx context.Context, args idArgs) (loadResult, error) {
	var exe interop.Execution
	seen, err := b.store.LoadForEvent(ctx, args.ID, args.EventID, &exe)
	if errors.Is(err, mongostore.ErrNotFound) {
		return loadResult{}, nil
	}
	if err != nil {
		return loadResult{}, err
	}
	data, err := encodeSnapshot(&exe)
	return loadResult{Data: data, Seen: seen}, err
}

func (b *bridge) isProcessed(ctx context.Context, args idArgs) (bool, error) {
	return b.store.IsProcessed(ctx, args.ID, args.EventID)
}

type commitArgs struct {
	Data      string
	Emits     [][2]*string
	Processed *string
	Timers    []struct {
		Action, Path string
		FireAt       float64 `json:"fire_at"`
	}
	Spawns [][3]json.RawMessage
	Trace  json.RawMessage
}

type commitResult struct {
	Version int64   `json:"version"`
	Seqs    []int64 `json:"seqs"`
}

func (b *bridge) commit(ctx context.Context, args commitArgs) (commitResult, error) {
	var exe interop.Execution
	if err := json.Unmarshal([]byte(args.Data), &exe); err != nil {
		return commitResult{}, err
	}
	ch, err := args.changes()
	if err != nil {
		return commitResult{}, err
	}
	res, err := b.store.Commit(ctx, &exe, ch)
	if res.OutboxSeqs == nil {
		res.OutboxSeqs = []int64{} // harel expects an empty list, not null
	}
	return commitResult{Version: res.Version, Seqs: res.OutboxSeqs}, err
}

func (c commitArgs) changes() (ch mongostore.Changes, err error) {
	for _, e := range c.Emits {
		emit := mongostore.Emit{Event: json.RawMessage(*e[1])}
		if e[0] != nil {
			emit.TargetID = *e[0]
		}
		ch.Emits = append(ch.Emits, emit)
	}
	for _, t := range c.Timers {
		ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: t.Path, FireAt: interop.TimeOf(t.FireAt), Cancel: t.Action != "schedule"})
	}
	for _, raw := range c.Spawns {
		var spawn mongostore.Spawn
		err = errors.Join(err, json.Unmarshal(raw[0], &spawn.ChildID), json.Unmarshal(raw[1], &spawn.RootPath))
		input, inputErr := interop.DocumentFromJSON(raw[2])
		spawn.Input = input
		ch.Spawns, err = append(ch.Spawns, spawn), errors.Join(err, inputErr)
	}
	if c.Processed != nil {
		ch.Processed = *c.Processed
	}
	if len(c.Trace) > 0 && string(c.Trace) != "null" {
		step, traceErr := interop.DocumentFromJSON(c.Trace)
		ch.Trace, err = step, errors.Join(err, traceErr)
	}
	return ch, err
}
