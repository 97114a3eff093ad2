package mongostore

import (
	"context"
	"encoding/base64"
	"errors"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/cursor"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/fuzzdocs"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// validDocument returns an execution document with every field set.
func validDocument(id any) bson.D {
	return bson.D{
		{Key: "_id", Value: id}, {Key: "definition_id", Value: "d"}, {Key: "version", Value: 3},
		{Key: "data", Value: `{"id":"x","version":3,"status":"NEW","total":5}`},
		{Key: "outbox", Value: bson.A{
			bson.D{{Key: "seq", Value: 1}, {Key: "target_id", Value: "t"}, {Key: "event", Value: `{"a":1}`}},
			bson.D{{Key: "seq", Value: 2}, {Key: "target_id", Value: nil}, {Key: "event", Value: bson.Binary{Data: []byte("{}")}}},
		}},
		{Key: "spawns", Value: bson.A{bson.D{
			{Key: "seq", Value: 1}, {Key: "parent_id", Value: id}, {Key: "child_id", Value: "c"}, {Key: "root_path", Value: "A.B"},
			{Key: "context", Value: bson.D{{Key: "n", Value: 1}}},
		}}},
		{Key: "trace", Value: bson.A{bson.D{{Key: "index", Value: 0}, {Key: "event_kind", Value: "Paid"}}}},
		{Key: "processed", Value: bson.A{"ev-1"}},
		{Key: "timers", Value: bson.D{{Key: "A．B", Value: 5.5}, {Key: "$x", Value: 6}}},
		{Key: "status", Value: "NEW"}, {Key: "parent_id", Value: "p"}, {Key: "outcome", Value: ""}, {Key: "active_path", Value: "A"},
		{Key: "updated_at", Value: 1.5},
		{Key: "finished_at", Value: 2.5},
		{Key: "commits", Value: bson.D{{Key: document.SlotKey(3), Value: bson.ObjectID(document.NewCommitID(3))}}},
		{Key: "trace_next", Value: 1},
		{Key: "labels", Value: bson.A{"a=1", "b%3D=2"}}, {Key: "trace_at", Value: bson.D{{Key: "0", Value: int64(1) << 40}}},
		{Key: "seq_hi", Value: bson.D{{Key: "outbox", Value: 2}, {Key: "spawn", Value: 1}}}, {Key: "due_at", Value: 1.5},
		{Key: "timer_at", Value: 5.5},
		{Key: "lease", Value: bson.D{{Key: "token", Value: "t"}, {Key: "until", Value: 2.5}, {Key: "attempts", Value: 1},
			{Key: "head", Value: "spawn:1"}, {Key: "cause", Value: "c"}, {Key: "since", Value: 1.5}, {Key: "stuck", Value: 1.5},
			{Key: "deaths", Value: 1}}}, {Key: "stuck_at", Value: 1.5},
		{Key: "dead", Value: bson.A{
			bson.D{{Key: "kind", Value: "outbox"}, {Key: "cause", Value: "c"}, {Key: "attempts", Value: 1}, {Key: "at", Value: 1.5},
				{Key: "seq", Value: 1}, {Key: "entry", Value: bson.D{{Key: "seq", Value: 1}, {Key: "event", Value: "{}"}}}},
			bson.D{{Key: "kind", Value: "timer"}, {Key: "path", Value: "A"}, {Key: "fire_at", Value: 5.5}, {Key: "at", Value: 1.5}},
			bson.D{{Key: "kind", Value: "spawn"}, {Key: "damaged", Value: true}, {Key: "value", Value: 5}},
		}}, {Key: "dead_at", Value: 1.5},
	}
}

// newOfflineStore returns a store without a client, for testing decoders.
func newOfflineStore() *Store {
	cfg := Config{Clock: fixedClock}.withDefaults()
	return &Store{cfg: cfg, documentRules: cfg.documentRules(), usesJSON: true}
}

var fixedClock = mongotest.FixedClock(time.Unix(1_800_000_000, 0))

type fuzzExecution struct {
	Header
	Total int `json:"total"`
}

// Every decoder gets documents with one field replaced by each BSON type, and documents with corrupt bytes.
func TestFieldsOfEveryTypeDecode(t *testing.T) {
	t.Parallel()
	s := newOfflineStore()
	for _, doc := range mongotest.Sample(t, append(fuzzdocs.Variants(validDocument("x")), fuzzdocs.Broken(validDocument("x"))...)) {
		runAllDecoders(t, s, doc)
	}
}

// FuzzStoredDocumentsDecode feeds every decoder arbitrary bytes, or a document with two fields changed.
// Decoders must report damage and never panic.
func FuzzStoredDocumentsDecode(f *testing.F) {
	f.Add(uint16(0), uint16(0), []byte(nil))
	f.Add(uint16(7), uint16(1000), []byte(nil))
	for i, doc := range append(fuzzdocs.Variants(validDocument("x")), fuzzdocs.Broken(validDocument("x"))...) {
		if i%50 == 0 {
			f.Add(uint16(i), uint16(i/2), []byte(doc))
		}
	}
	s := newOfflineStore()
	f.Fuzz(func(t *testing.T, one, other uint16, raw []byte) {
		if len(raw) == 0 {
			raw = fuzzdocs.Encode(fuzzdocs.Variant(fuzzdocs.Variant(validDocument("x"), one), other))
		}
		runAllDecoders(t, s, raw)
	})
}

func runAllDecoders(t *testing.T, s *Store, doc bson.Raw) {
	wellFormed := doc.Validate() == nil && doc.Lookup("_id").Type != 0 // true of every document that a server sends
	readExecution(t, s, doc)
	readSweeps(s, doc)
	l, malformed := s.decodeLease("x", doc, 7)
	for _, e := range l.entries() {
		if e.EntryID() == "" {
			t.Fatalf("%T has an empty EntryID", e)
		}
	}
	for _, m := range malformed {
		requireEncodes(t, wellFormed, document.BuryMalformed(m, "c", 7))
	}
	acked := new(document.EntrySet)
	acked.Add("x", storedKeysOfEntries(l.entries()), l.observed)
	filter, update := s.documentRules.AckAll(acked, []string{"t"})
	requireEncodes(t, wellFormed, filter, update, s.documentRules.FinishLease(acked, document.NoLease, 7, false))
	s.reportIfUnreadable(doc)
	filter, adopt := s.documentRules.Adopt(doc, 7)
	requireEncodes(t, wellFormed, filter, adopt)
}

func readExecution(t *testing.T, s *Store, doc bson.Raw) {
	exe := &fuzzExecution{}
	switch err := s.decodeExecution(exe, &exe.Header, "x", doc); {
	case err == nil && (exe.ID != "x" || exe.Version < 0):
		t.Fatalf("decoding succeeded with an invalid header: %+v", exe.Header)
	case err != nil && !errors.Is(err, ErrDamaged) && !errors.Is(err, ErrNotFound):
		t.Fatal(err)
	}
	in := s.newInspection("x", doc)
	for _, e := range in.Outbox {
		_ = e.Decode(new(any))
	}
	for _, e := range in.Spawns {
		_ = e.Decode(&map[string]any{})
	}
	for _, steps := range []any{&[]bson.Raw{}, &[]map[string]any{}, &[]struct{ Index int }{}} {
		if err := decodeTraceSteps("x", doc, reflect.ValueOf(steps).Elem()); err != nil && !errors.Is(err, ErrDamaged) {
			t.Fatal(err)
		}
	}
	a := document.NewCommit(&document.Contents{ID: "x", OldVersion: 3, Trace: rawbson.Empty}, document.KnownState{})
	a.Refresh(doc)
	if a.TraceIndex < 0 {
		t.Fatalf("trace index is negative: %d", a.TraceIndex)
	}
	document.CheckContainers(doc)
	document.CheckGuardFields(doc, 3)
}

func readSweeps(s *Store, doc bson.Raw) {
	decodeEntriesFromDocs(document.Outbox, []bson.Raw{doc, doc}, 2, s.readOutboxEntry, func(e OutboxEntry) int64 { return e.Seq })
	decodeEntriesFromDocs(document.Spawns, []bson.Raw{doc, doc}, 2, readSpawnEntry, func(e SpawnEntry) int64 { return e.Seq })
	s.decodeDueTimers([]bson.Raw{doc}, math.Inf(-1))
	for _, l := range s.readDeadLetters(doc) {
		_ = l.letter.Entry.EntryID()
	}
}

// requireEncodes fails if values derived from a well-formed document cannot be encoded as BSON.
func requireEncodes(t *testing.T, wellFormed bool, values ...any) {
	t.Helper()
	if _, err := bson.Marshal(bson.D{{Key: "values", Value: values}}); err != nil && wellFormed {
		t.Fatalf("%v: %v", err, values)
	}
}

// Ways to turn fuzzed text into a cursor: verbatim, as the cursor's JSON, or as its position.
const (
	asText = iota
	asJSON
	asPosition
	cursorForms
)

func makeCursor(form uint8, text string, filter []byte) string {
	switch form % cursorForms {
	case asJSON:
		return base64.RawURLEncoding.EncodeToString([]byte(text))
	case asPosition:
		return cursor.Encode(text, filter)
	}
	return text
}

// hostileTexts are strings with special meaning to a server, a shell or a decoder.
var hostileTexts = []string{
	"", "x-1", `{"$ne":null}`, "$where", "a.b", "$set", "a\x00b", "＄ne", "．", "＼", "\xff", "\xed\xa0\x80",
	strings.Repeat("x", 5000), `"`, `{"a":{"$gt":""}}`, "\U0010ffff",
}

// newListingStore returns a store with three executions that have dead letters, and a recorder of its
// commands.
func newListingStore(f *testing.F) (*Store, *mongotest.Commands) {
	server := mongotest.Standalone(f)
	_, database := server.Database(f)
	sent := &mongotest.Commands{}
	s, err := New(server.Client(f, options.Client().SetMonitor(sent.Monitor())), Config{Database: database})
	require.NoError(f, err)
	for _, id := range []string{"x-1", "x-2", "y"} {
		_, err := s.executions.InsertOne(f.Context(), validDocument(id))
		require.NoError(f, err)
	}
	return s, sent
}

// requireNoInjection checks that a cursor reached the _id filter only as strings under the store's own
// operators.
func requireNoInjection(t *testing.T, sent *mongotest.Commands) {
	for _, c := range sent.Commands() {
		for _, path := range [][]string{{"filter", "_id"}, {"filter", "_id", "$gt"}, {"filter", "_id", "$gte"}} {
			v, err := c.Body.LookupErr(path...)
			if err == nil && v.Type != bson.TypeString && len(path) > 2 {
				t.Fatalf("%v is %s: %s", path, v.Type, c.Body)
			}
			if doc, ok := v.DocumentOK(); ok {
				elements, _ := doc.Elements()
				for _, e := range elements {
					if !slices.Contains([]string{"$gt", "$gte", "$lt", "$eq", "$type"}, e.Key()) {
						t.Fatalf("%s in %s", e.Key(), c.Body)
					}
				}
			}
		}
	}
	sent.Reset()
}

func FuzzCursorsOfList(f *testing.F) {
	s, sent := newListingStore(f)
	opts := ListOptions{Limit: 1, IDPrefix: "x"}
	page, err := s.List(f.Context(), opts)
	require.NoError(f, err)
	plain, _ := base64.RawURLEncoding.DecodeString(page.Next)
	f.Add(uint8(asText), page.Next)
	f.Add(uint8(asJSON), string(plain))
	for _, text := range hostileTexts {
		f.Add(uint8(asPosition), text)
		f.Add(uint8(asText), text)
		f.Add(uint8(asJSON), `{"a":"`+text+`","f":null}`)
	}
	f.Fuzz(func(t *testing.T, form uint8, text string) {
		opts := opts
		opts.Cursor = makeCursor(form, text, opts.filterDigest())
		page, err := s.List(t.Context(), opts)
		switch {
		case err != nil && !errors.Is(err, ErrInvalid):
			t.Fatal(err)
		case err == nil:
			for _, row := range page.Items {
				if !strings.HasPrefix(row.ID, "x") {
					t.Fatalf("List returned %q, which does not match IDPrefix", row.ID)
				}
			}
		}
		requireNoInjection(t, sent)
	})
}

func FuzzCursorsOfDeadLetters(f *testing.F) {
	s, sent := newListingStore(f)
	opts := DeadLetterOptions{Limit: 1}
	page, err := s.DeadLetters(f.Context(), opts)
	require.NoError(f, err)
	plain, _ := base64.RawURLEncoding.DecodeString(page.Next)
	f.Add(uint8(asText), page.Next, "")
	f.Add(uint8(asJSON), string(plain), "")
	for _, text := range hostileTexts {
		f.Add(uint8(asText), text, "")
		f.Add(uint8(asPosition), text, text)
		f.Add(uint8(asJSON), `{"i":"x-1","t":1e999,"k":"`+text+`","o":"","d":false}`, "x-1")
		f.Add(uint8(asJSON), `{"i":{"$ne":"`+text+`"}}`, "")
	}
	f.Fuzz(func(t *testing.T, form uint8, text, only string) {
		opts := DeadLetterOptions{Limit: 1, ExecutionID: only}
		opts.Cursor = makeCursor(form, text, nil)
		if form%cursorForms == asPosition {
			opts.Cursor = deadLetterCursor{ID: text, Key: text}.encode(opts)
		}
		page, err := s.DeadLetters(t.Context(), opts)
		switch {
		case err != nil && !errors.Is(err, ErrInvalid):
			t.Fatal(err)
		case err == nil && len(page.Items) > 1:
			t.Fatalf("page has %d items, want at most 1", len(page.Items))
		}
		requireNoInjection(t, sent)
	})
}

func FuzzCursorsOfStuck(f *testing.F) {
	s, sent := newListingStore(f)
	opts := StuckOptions{Limit: 1}
	page, err := s.Stuck(f.Context(), opts)
	require.NoError(f, err)
	require.NotEmpty(f, page.Next)
	f.Add(uint8(asText), page.Next)
	for _, text := range hostileTexts {
		for _, since := range []string{"", "1.5 ", "NaN ", "-1e999 ", "0x1p9 "} {
			f.Add(uint8(asPosition), since+text)
		}
		f.Add(uint8(asText), text)
		f.Add(uint8(asJSON), `{"a":"1.5 `+text+`","f":null}`)
	}
	f.Fuzz(func(t *testing.T, form uint8, text string) {
		page, err := s.Stuck(t.Context(), StuckOptions{Limit: 1, Cursor: makeCursor(form, text, stuckCursorFilterHash)})
		switch {
		case err != nil && !errors.Is(err, ErrInvalid):
			t.Fatal(err)
		case err == nil && len(page.Items) > 1:
			t.Fatalf("page has %d items, want at most 1", len(page.Items))
		}
		requireNoInjection(t, sent)
	})
}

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
	all := Changes{
		Emits: []Emit{{}}, Spawns: []Spawn{{ChildID: "c"}}, Timers: []TimerOp{{Path: "t", FireAt: time.Unix(5, 0)}},
		Processed: "p", Trace: bson.D{},
	}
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
