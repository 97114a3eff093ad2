package mongostore

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/fuzzdocs"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The fuzzer stores an arbitrary document next to a valid one and calls every method. Each call must return
// only documented errors, and the valid document must still be served.
func FuzzStoreToleratesAnyStoredDocument(f *testing.F) {
	mongotest.SkipIfShort(f, "sends many commands")
	client, database := mongotest.Standalone(f).Database(f)
	s, err := New(client, Config{Database: database, Clock: fixedClock})
	require.NoError(f, err)
	f.Add(uint16(0), uint16(0), []byte(nil))
	for i, doc := range fuzzdocs.Variants(validDocument("x")) {
		if i%100 == 0 {
			f.Add(uint16(i), uint16(i*7), []byte(nil))
			f.Add(uint16(0), uint16(0), []byte(doc))
		}
	}
	f.Fuzz(func(t *testing.T, one, other uint16, raw []byte) {
		if len(raw) == 0 {
			raw = fuzzdocs.Encode(fuzzdocs.Variant(fuzzdocs.Variant(validDocument("x"), one), other))
		}
		doc, id := makeStorable(bson.Raw(raw))
		if doc == nil {
			return
		}
		if _, err := s.executions.DeleteMany(t.Context(), bson.D{}); err != nil {
			t.Fatal(err)
		}
		if _, err := s.executions.InsertOne(t.Context(), doc); err != nil {
			return // the server rejects the document
		}
		if _, err := s.executions.InsertOne(t.Context(), validDocument("sound")); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
		defer cancel()
		s.callAllMethods(ctx, t, id)
		if validateRequiredText("id", id) == nil {
			s.checkRepair(ctx, t, id, doc)
		}
	})
}

// checkRepair stores doc again. After Repair, only its snapshot may be damaged, and a commit must succeed.
func (s *Store) checkRepair(ctx context.Context, t *testing.T, id string, doc bson.Raw) {
	if _, err := s.executions.DeleteMany(ctx, bson.D{}); err != nil {
		t.Fatal(err)
	}
	if _, err := s.executions.InsertOne(ctx, doc); err != nil {
		t.Fatal(err)
	}
	_, err := s.Repair(ctx, id)
	if damage := new(DamagedError); err != nil && (!errors.As(err, &damage) || damage.Field != "data") {
		t.Fatalf("Repair of %s: %v", doc, err)
	}
	in, inspectErr := s.Inspect(ctx, id)
	if inspectErr != nil || err == nil && in.Summary.Err != nil {
		t.Fatalf("Inspect after Repair of %s: %v, %+v", doc, inspectErr, in)
	}
	exe := &struct{ Header }{Header{ID: id, Version: in.Summary.Version}}
	all := Changes{Emits: []Emit{{}}, Spawns: []Spawn{{ChildID: "c"}}, Timers: []TimerOp{{Path: "t", FireAt: time.Unix(5, 0)}}, Processed: "p", Trace: bson.D{}}
	if _, err := s.Commit(ctx, exe, all); err != nil {
		t.Fatalf("Commit after Repair of %s: %v", doc, err)
	}
}

// makeStorable returns doc with an _id, or nil if it is malformed or too large for fast fuzzing.
func makeStorable(doc bson.Raw) (whole bson.Raw, id string) {
	if doc.Validate() != nil || len(doc) > 1<<16 {
		return nil, ""
	}
	if v := doc.Lookup("_id"); v.Type != 0 {
		id, _ = v.StringValueOK()
		if id == "sound" {
			return nil, ""
		}
		return doc, id
	}
	whole, err := bson.Marshal(bson.D{{Key: "_id", Value: "x"}})
	if err != nil {
		return nil, ""
	}
	return rawbson.EndDocument(append(whole[:len(whole)-1:len(whole)-1], doc[4:len(doc)-1]...), 0), "x"
}

// requireDocumentedError fails unless err is nil or matches a documented sentinel.
func requireDocumentedError(t *testing.T, method string, err error) {
	t.Helper()
	for _, sentinel := range []error{nil, ErrNotFound, ErrConflict, ErrTooLarge, ErrLeaseLost, ErrInvalid, ErrDamaged} {
		if errors.Is(err, sentinel) {
			return
		}
	}
	var serverErr mongo.ServerError
	t.Fatalf("%s returned an undocumented error: %v (server error: %t)", method, err, errors.As(err, &serverErr))
}

// callAllMethods calls every Store method. All listings must still return the valid document.
func (s *Store) callAllMethods(ctx context.Context, t *testing.T, id string) {
	shows := func(what string, err error, ids ...string) {
		t.Helper()
		requireDocumentedError(t, what, err)
		if !slices.Contains(ids, "sound") {
			t.Fatalf("%s did not return the valid document: got %q, %v", what, ids, err)
		}
	}
	s.callSweeps(ctx, t, shows)
	if id != "" {
		s.callSingleExecutionMethods(ctx, t, id)
	}
	_, err := s.Stats(ctx)
	requireDocumentedError(t, "Stats", err)
	for range 3 {
		leases, err := s.Claim(ctx, ClaimOptions{})
		requireDocumentedError(t, "Claim", err)
		var ids []string
		for _, l := range leases {
			ids = append(ids, l.ExecutionID)
			requireDocumentedError(t, "Extend", s.Extend(ctx, l, time.Minute))
			requireDocumentedError(t, "Complete", s.Complete(ctx, l))
		}
		if slices.Contains(ids, "sound") {
			break
		}
	}
	var left bson.Raw
	if left, err = s.executions.FindOne(ctx, document.ByID("sound")).Raw(); err != nil {
		t.Fatal(err)
	}
	if left.Lookup("due_at").Type != 0 {
		t.Fatalf("the valid document was not claimed: %s", left)
	}
	_, err = s.Adopt(ctx)
	requireDocumentedError(t, "Adopt", err)
	_, err = s.Purge(ctx, PurgeOptions{FinishedBefore: fixedClock.Now()})
	requireDocumentedError(t, "Purge", err)
}

func (s *Store) callSweeps(ctx context.Context, t *testing.T, shows func(what string, err error, ids ...string)) {
	var ids []string
	outbox, err := s.PendingOutbox(ctx, 0)
	for _, e := range outbox {
		ids = append(ids, e.ExecutionID)
	}
	shows("PendingOutbox", err, ids...)
	spawns, err := s.PendingSpawns(ctx, 0)
	ids = nil
	for _, e := range spawns {
		ids = append(ids, e.ParentID)
	}
	shows("PendingSpawns", err, ids...)
	timers, err := s.DueTimers(ctx, fixedClock.Now(), 0)
	ids = nil
	for _, e := range timers {
		ids = append(ids, e.ExecutionID)
	}
	shows("DueTimers", err, ids...)
	for _, opts := range []ListOptions{{Limit: 1}, {Limit: 1, Statuses: []string{"NEW"}}, {ParentID: "p", UpdatedBefore: fixedClock.Now()}} {
		ids = nil
		for row, failed := range s.All(ctx, opts) {
			err = failed
			ids = append(ids, row.ID)
		}
		shows("List", err, ids...)
	}
	ids = nil
	for opts := (DeadLetterOptions{Limit: 1}); ; {
		page, err := s.DeadLetters(ctx, opts)
		requireDocumentedError(t, "DeadLetters", err)
		for _, l := range page.Items {
			key, _ := entryKeyOf(l.Entry)
			ids = append(ids, key.executionID)
		}
		if opts.Cursor = page.Next; page.Next == "" {
			break
		}
	}
	shows("DeadLetters", nil, ids...)
	ids = nil
	for opts := (StuckOptions{Limit: 1}); ; {
		page, err := s.Stuck(ctx, opts)
		requireDocumentedError(t, "Stuck", err)
		for _, found := range page.Items {
			key, _ := entryKeyOf(found.Entry)
			ids = append(ids, key.executionID)
		}
		if opts.Cursor = page.Next; page.Next == "" {
			break
		}
	}
	shows("Stuck", nil, ids...)
}

func (s *Store) callSingleExecutionMethods(ctx context.Context, t *testing.T, id string) {
	exe := &fuzzExecution{}
	requireDocumentedError(t, "Load", s.Load(ctx, id, exe))
	_, err := s.LoadForEvent(ctx, id, "ev-1", exe)
	requireDocumentedError(t, "LoadForEvent", err)
	loaded := err == nil
	_, err = s.IsProcessed(ctx, id, "ev-1")
	requireDocumentedError(t, "IsProcessed", err)
	requireDocumentedError(t, "ReadTrace", s.ReadTrace(ctx, id, &[]bson.Raw{}))
	in, err := s.Inspect(ctx, id)
	requireDocumentedError(t, "Inspect", err)
	if in != nil {
		for _, l := range in.Dead {
			_, err := s.Requeue(ctx, l.Entry)
			requireDocumentedError(t, "Requeue", err)
		}
		for _, timer := range in.Timers {
			requireDocumentedError(t, "DeleteTimer", s.DeleteTimer(ctx, timer))
		}
	}
	requireDocumentedError(t, "AppendTrace", s.AppendTrace(ctx, id, bson.D{{Key: "n", Value: 1}}))
	requireDocumentedError(t, "Bury", s.Bury(ctx, OutboxEntry{ExecutionID: id, Seq: 1}, nil))
	requireDocumentedError(t, "AckOutbox", s.AckOutbox(ctx, OutboxEntry{ExecutionID: id, Seq: 2}))
	requireDocumentedError(t, "AckSpawn", s.AckSpawn(ctx, SpawnEntry{ParentID: id, Seq: 1}))
	if !loaded {
		exe = &fuzzExecution{Header: Header{ID: id}}
	}
	_, err = s.Commit(ctx, exe, Changes{
		Emits: []Emit{{Event: 1}}, Spawns: []Spawn{{ChildID: "c"}}, Processed: "ev-2", Trace: bson.D{{Key: "n", Value: 1}},
		Timers: []TimerOp{{Path: "A.B", FireAt: fixedClock.Now()}}, Acks: []Entry{Timer{ExecutionID: id, Path: "$x", FireAt: time.Unix(6, 0)}},
	})
	requireDocumentedError(t, "Commit", err)
}
