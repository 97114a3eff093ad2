package faults_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// hostileStrings have a special meaning in queries, updates, field paths or pipelines, or cannot be stored in
// BSON.
var hostileStrings = []string{
	`{"$ne":null}`, `{"$gt":""}`, `{$where:"1"}`, "$where", "$set", "$", "$$ROOT", "$$REMOVE", "$data", "$[]", "a.b", "a..b", ".", "..", "victim.", "lease.token", "0",
	"__proto__", "trace:victim", "＄ne", "a．b", "＼", "＼s", "\u2028", "\ufeff", "' || 1==1 //", "e\u0301", "victim ", "VICTIM", "\U0010ffff", strings.Repeat("long", 500),
	"a\x00b", "\x00", "victim\x00", "\xff", "\xed\xa0\x80", "\xc0\x80", "victim\xff",
}

func isStorable(text string) bool { return utf8.ValidString(text) && !strings.Contains(text, "\x00") }

// watchDocument returns a function that fails the test if the document has changed.
func watchDocument(t *testing.T, coll *mongo.Collection, id string) (check func(after string)) {
	t.Helper()
	read := func() string {
		doc, err := coll.FindOne(t.Context(), bson.D{{Key: "_id", Value: id}}).Raw()
		require.NoError(t, err)
		return string(doc)
	}
	before := read()
	return func(after string) {
		t.Helper()
		require.Equal(t, before, read(), "input %q modified document %s", after, id)
	}
}

// requireInvalid requires a ValidationError that names the field.
func requireInvalid(t *testing.T, err error, field, text string) {
	t.Helper()
	var invalid *mongostore.ValidationError
	require.ErrorAs(t, err, &invalid, "%s = %q", field, text)
	require.ErrorIs(t, err, mongostore.ErrInvalid)
	require.Contains(t, invalid.Field, field, "%q", text)
}

// checkMissOrInvalid accepts only nil and the errors for a missing, outdated or invalid target.
func checkMissOrInvalid(t *testing.T, err error, text string) {
	t.Helper()
	for _, sentinel := range []error{nil, mongostore.ErrNotFound, mongostore.ErrConflict, mongostore.ErrLeaseLost, mongostore.ErrInvalid} {
		if errors.Is(err, sentinel) {
			return
		}
	}
	t.Errorf("%q: %v", text, err)
}

func hostileChanges(text string) mongostore.Changes {
	return mongostore.Changes{
		Emits:     []mongostore.Emit{{TargetID: text, Event: map[string]string{text: text}}},
		Spawns:    []mongostore.Spawn{{ChildID: text, RootPath: text, Input: bson.D{{Key: text, Value: text}, {Key: "in", Value: bson.D{{Key: text, Value: bson.A{text}}}}}}},
		Timers:    []mongostore.TimerOp{{Path: text, FireAt: time.Unix(5, 0)}},
		Processed: text, Trace: bson.D{{Key: text, Value: text}, {Key: "in", Value: bson.D{{Key: text, Value: bson.A{text}}}}},
	}
}

func TestStoreTreatsOperatorStringsAsData(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	var shares concurrentSubtests // each call waits for the journal
	for texts := range slices.Chunk(hostileStrings, len(hostileStrings)/4+1) {
		shares.run(t, "", func(t *testing.T) { checkStoreStrings(t, texts) })
	}
	shares.Wait()
}

func checkStoreStrings(t *testing.T, texts []string) {
	client, name := mongotest.ReplicaSet(t).Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: name})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	_, err = store.Commit(t.Context(), &counter{Header: mongostore.Header{ID: "victim", DefinitionID: "d", Status: "S", ParentID: "p"}}, hostileChanges("good"))
	require.NoError(t, err)
	require.NoError(t, postponeDueAt(t, client.Database(name).Collection("executions"), "victim"))
	check := watchDocument(t, client.Database(name).Collection("executions"), "victim")
	for _, text := range texts {
		if isStorable(text) {
			checkRoundTrip(t, store, text, false)
			checkRoundTrip(t, store, text, true)
		} else {
			checkRejected(t, store, text)
		}
		checkVictimUnreachable(t, store, text)
		check(text)
	}
}

// postponeDueAt keeps an execution from being claimed.
func postponeDueAt(t *testing.T, coll *mongo.Collection, id string) error {
	t.Helper()
	_, err := coll.UpdateOne(t.Context(), bson.D{{Key: "_id", Value: id}}, bson.D{{Key: "$set", Value: bson.D{{Key: "due_at", Value: 4e9}}}})
	return err
}

// checkRoundTrip commits text in every string field, reads it back and deletes the execution. If existing is
// true, the commit is an update rather than an insert.
func checkRoundTrip(t *testing.T, store *mongostore.Store, text string, existing bool) {
	t.Helper()
	ctx := t.Context()
	x := &counter{Header: mongostore.Header{ID: text, DefinitionID: text, ParentID: text, Status: text, Outcome: text, ActivePath: text}}
	if existing {
		_, err := store.Commit(ctx, &counter{Header: mongostore.Header{ID: text}}, mongostore.Changes{})
		require.NoError(t, err, "%q", text)
		x.Version = 1
	}
	_, err := store.Commit(ctx, x, hostileChanges(text))
	require.NoError(t, err, "%q", text)
	got := &counter{}
	seen, err := store.LoadForEvent(ctx, text, text, got)
	require.NoError(t, err)
	require.True(t, seen)
	require.Equal(t, [5]string{text, text, text, text, text}, [5]string{got.DefinitionID, got.ParentID, got.Status, got.Outcome, got.ActivePath})
	in, err := store.Inspect(ctx, text)
	require.NoError(t, err)
	require.NoError(t, in.Summary.Err)
	require.Equal(t, text, in.Outbox[0].TargetID)
	var event map[string]string
	require.NoError(t, in.Outbox[0].Decode(&event))
	require.Equal(t, map[string]string{text: text}, event)
	require.Equal(t, [2]string{text, text}, [2]string{in.Spawns[0].ChildID, in.Spawns[0].RootPath})
	for _, doc := range []bson.Raw{in.Spawns[0].Input, in.Trace[0]} {
		require.Equal(t, text, doc.Lookup(text).StringValue())
		require.Equal(t, text, doc.Lookup("in", text, "0").StringValue())
	}
	require.Len(t, in.Timers, 1)
	require.Equal(t, text, in.Timers[0].Path)
	for _, opts := range []mongostore.ListOptions{{IDPrefix: text}, {DefinitionID: text}, {ParentID: text}, {Statuses: []string{text}}, {DefinitionID: text, Statuses: []string{text}}} {
		page, err := store.List(ctx, opts)
		require.NoError(t, err)
		require.Len(t, page.Items, 1, "%+v", opts)
		require.Equal(t, text, page.Items[0].ID)
	}
	require.NoError(t, store.AppendTrace(ctx, text, bson.D{{Key: text, Value: text}}))
	checkDeliveryCycle(t, store, text)
	require.NoError(t, store.Delete(ctx, text, x.Version))
}

// checkDeliveryCycle claims, retries, dead-letters, requeues and completes the execution's entries.
func checkDeliveryCycle(t *testing.T, store *mongostore.Store, text string) {
	t.Helper()
	ctx := t.Context()
	claim := func() *mongostore.Lease {
		leases, err := store.Claim(ctx, mongostore.ClaimOptions{})
		require.NoError(t, err)
		require.Len(t, leases, 1)
		require.Equal(t, text, leases[0].ExecutionID)
		return leases[0]
	}
	require.NoError(t, store.Retry(ctx, claim(), 0, errors.New(text)))
	l := claim()
	require.NoError(t, store.Extend(ctx, l, time.Minute))
	require.NoError(t, store.Release(ctx, l))
	l = claim()
	for _, e := range []mongostore.Entry{l.Outbox[0], l.Spawns[0], l.Timers[0]} {
		require.NoError(t, store.Bury(ctx, e, errors.New(text)))
	}
	page, err := store.DeadLetters(ctx, mongostore.DeadLetterOptions{ExecutionID: text})
	require.NoError(t, err)
	require.Len(t, page.Items, 3, "%q", text)
	for _, dead := range page.Items {
		require.Equal(t, truncate(text, 4096), dead.Cause)
		n, err := store.Requeue(ctx, dead.Entry)
		require.NoError(t, err)
		require.Equal(t, 1, n)
	}
	require.NoError(t, store.Complete(ctx, l))
	in, err := store.Inspect(ctx, text)
	require.NoError(t, err)
	require.Empty(t, len(in.Outbox)+len(in.Spawns)+len(in.Timers)+len(in.Dead), "%q", text)
}

// loneSurrogate is valid UTF-8 JSON whose escape denotes a code point that UTF-8 cannot encode.
var loneSurrogate = json.RawMessage(`{"a":"\ud800"}`)

func TestLoneSurrogateIsRejected(t *testing.T) {
	t.Parallel()
	client, name := mongotest.ReplicaSet(t).Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: name})
	require.NoError(t, err)
	_, err = store.Commit(t.Context(), &counter{Header: mongostore.Header{ID: "x"}}, mongostore.Changes{Emits: []mongostore.Emit{{Event: loneSurrogate}}})
	requireInvalid(t, err, "Changes.Emits[0].Event", string(loneSurrogate))
	events, err := outbox.New(client, outbox.Config{Database: name})
	require.NoError(t, err)
	requireInvalid(t, appendTo(t, events, outbox.Message{ID: "e", Type: "t", Payload: loneSurrogate, Handlers: []string{"h"}}), "Message[0].Payload", string(loneSurrogate))
}

func truncate(text string, maxLen int) string {
	if len(text) > maxLen {
		return text[:maxLen] + "..."
	}
	return text
}

// checkRejected checks that each string field and argument rejects text.
func checkRejected(t *testing.T, store *mongostore.Store, text string) {
	t.Helper()
	ctx := t.Context()
	for field, change := range map[string]func(*mongostore.Header){
		"Header.ID": func(h *mongostore.Header) { h.ID = text }, "Header.DefinitionID": func(h *mongostore.Header) { h.DefinitionID = text },
		"Header.ParentID": func(h *mongostore.Header) { h.ParentID = text }, "Header.Status": func(h *mongostore.Header) { h.Status = text },
		"Header.Outcome": func(h *mongostore.Header) { h.Outcome = text }, "Header.ActivePath": func(h *mongostore.Header) { h.ActivePath = text },
	} {
		x := &counter{Header: mongostore.Header{ID: "refused"}}
		change(&x.Header)
		_, err := store.Commit(ctx, x, mongostore.Changes{})
		requireInvalid(t, err, field, text)
	}
	changes := map[string]mongostore.Changes{
		"Changes.Emits[0].TargetID": {Emits: []mongostore.Emit{{TargetID: text}}}, "Changes.Spawns[0].ChildID": {Spawns: []mongostore.Spawn{{ChildID: text}}},
		"Changes.Spawns[0].RootPath": {Spawns: []mongostore.Spawn{{ChildID: "c", RootPath: text}}}, "Changes.Timers[0].Path": {Timers: []mongostore.TimerOp{{Path: text, FireAt: time.Unix(5, 0)}}},
		"Changes.Processed": {Processed: text}, "Changes.Trace": {Trace: bson.D{{Key: text, Value: 1}}}, "Changes.Spawns[0].Input": {Spawns: []mongostore.Spawn{{ChildID: "c", Input: bson.D{{Key: text, Value: 1}}}}},
		"Changes.Acks[0].Path": {Acks: []mongostore.Entry{mongostore.Timer{ExecutionID: "refused", Path: text}}},
	}
	for field, ch := range changes {
		_, err := store.Commit(ctx, &counter{Header: mongostore.Header{ID: "refused"}}, ch)
		requireInvalid(t, err, field, text)
	}
	requireInvalid(t, store.Load(ctx, text, &counter{}), "id", text)
	_, err := store.IsProcessed(ctx, "victim", text)
	requireInvalid(t, err, "eventID", text)
	requireInvalid(t, store.AppendTrace(ctx, text, bson.D{}), "id", text)
	requireInvalid(t, store.AppendTrace(ctx, "victim", bson.D{{Key: text, Value: 1}}), "step", text)
	requireInvalid(t, store.Delete(ctx, text, 1), "id", text)
	requireInvalid(t, store.DeleteTimer(ctx, mongostore.Timer{ExecutionID: "victim", Path: text, FireAt: time.Unix(5, 0)}), "Timer.Path", text)
	requireInvalid(t, store.Bury(ctx, mongostore.OutboxEntry{ExecutionID: text}, nil), "entry.ExecutionID", text)
	for field, opts := range map[string]mongostore.ListOptions{
		"ListOptions.DefinitionID": {DefinitionID: text}, "ListOptions.ParentID": {ParentID: text}, "ListOptions.IDPrefix": {IDPrefix: text}, "ListOptions.Statuses[0]": {Statuses: []string{text}},
	} {
		_, err := store.List(ctx, opts)
		requireInvalid(t, err, field, text)
	}
}

// checkVictimUnreachable passes text as an ID, token, path or filter, and checks that no call matches the
// execution "victim".
func checkVictimUnreachable(t *testing.T, store *mongostore.Store, text string) {
	t.Helper()
	ctx := t.Context()
	checkMissOrInvalid(t, store.Load(ctx, text, &counter{}), text)
	checkMissOrInvalid(t, store.Delete(ctx, text, 1), text)
	seen, err := store.LoadForEvent(ctx, "victim", text, &counter{})
	checkMissOrInvalid(t, err, text)
	require.False(t, seen, "%q", text)
	seen, err = store.IsProcessed(ctx, text, "good")
	checkMissOrInvalid(t, err, text)
	require.False(t, seen, "%q", text)
	lease := &mongostore.Lease{ExecutionID: "victim", Token: text, Outbox: []mongostore.OutboxEntry{{ExecutionID: "victim", Seq: 1, Token: text}}}
	for _, err := range []error{
		store.Complete(ctx, lease), store.Release(ctx, lease), store.Extend(ctx, lease, time.Hour), store.Retry(ctx, lease, 0, nil),
		store.AckOutbox(ctx, lease.Outbox...), store.AckSpawn(ctx, mongostore.SpawnEntry{ParentID: "victim", Seq: 1, Token: text}), store.Bury(ctx, lease.Outbox[0], nil),
		store.DeleteTimer(ctx, mongostore.Timer{ExecutionID: "victim", Path: "good", FireAt: time.Unix(5, 0), Token: text}),
	} {
		require.Error(t, err, "%q", text)
		checkMissOrInvalid(t, err, text)
	}
	checkMissOrInvalid(t, store.DeleteTimer(ctx, mongostore.Timer{ExecutionID: "victim", Path: text, FireAt: time.Unix(5, 0)}), text)
	_, err = store.Commit(ctx, &counter{Header: mongostore.Header{ID: "victim", Version: 1}}, mongostore.Changes{Acks: []mongostore.Entry{lease.Outbox[0]}})
	require.ErrorIs(t, err, mongostore.ErrLeaseLost, "%q", text)
	for _, opts := range []mongostore.ListOptions{{IDPrefix: text}, {ParentID: text}, {DefinitionID: text}, {Statuses: []string{text}}} {
		page, err := store.List(ctx, opts)
		checkMissOrInvalid(t, err, text)
		if err == nil {
			require.Empty(t, page.Items, "%+v", opts)
		}
	}
	_, err = store.List(ctx, mongostore.ListOptions{Cursor: text})
	requireInvalid(t, err, "ListOptions.Cursor", text)
	_, err = store.DeadLetters(ctx, mongostore.DeadLetterOptions{Cursor: text})
	requireInvalid(t, err, "DeadLetterOptions.Cursor", text)
	_, err = store.Stuck(ctx, mongostore.StuckOptions{Cursor: text})
	requireInvalid(t, err, "StuckOptions.Cursor", text)
	_, err = store.Requeue(ctx, mongostore.Timer{ExecutionID: "victim", Path: text, FireAt: time.Unix(5, 0)})
	checkMissOrInvalid(t, err, text)
}

func TestOutboxTreatsOperatorStringsAsData(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	client, name := mongotest.ReplicaSet(t).Database(t)
	store, err := outbox.New(client, outbox.Config{Database: name})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	appendMessages(t, store, outbox.Message{ID: "victim", Type: "t", Key: "k", Payload: 1, Handlers: []string{"h"}, NotBefore: time.Now().Add(time.Hour)})
	checkEvent := watchDocument(t, client.Database(name).Collection("outbox_events"), "victim")
	checkDelivery := watchDocument(t, client.Database(name).Collection("outbox_deliveries"), "h:victim")
	for i, text := range hostileStrings {
		switch {
		case !isStorable(text):
			checkOutboxRejects(t, store, text)
		default:
			checkOutboxRoundTrip(t, store, text, i%2 == 0)
		}
		checkOutboxVictimUnreachable(t, store, text)
		checkEvent(text)
		checkDelivery(text)
	}
}

func appendMessages(t *testing.T, store *outbox.Store, all ...outbox.Message) {
	t.Helper()
	require.NoError(t, appendTo(t, store, all...))
}

// checkOutboxRoundTrip appends a message with text in every field, alone or in a large batch, and follows it
// through delivery.
func checkOutboxRoundTrip(t *testing.T, store *outbox.Store, text string, alone bool) {
	t.Helper()
	ctx := t.Context()
	handler := strings.ReplaceAll(text, ":", ";")
	all := []outbox.Message{{ID: text, Type: text, Key: text, Payload: map[string]string{text: text}, Headers: map[string]any{text: text}, Handlers: []string{handler}}}
	if !alone { // large batches take a different path through Append
		for i := range 70 {
			all = append(all, outbox.Message{ID: fmt.Sprint(text, i), Type: "x", Payload: 1, Handlers: []string{"others"}})
		}
	}
	appendMessages(t, store, all...)
	claim := func() *outbox.Delivery {
		ds, err := store.Claim(ctx, outbox.ClaimOptions{Handlers: []string{handler}})
		require.NoError(t, err)
		require.Len(t, ds, 1, "%q", text)
		return ds[0]
	}
	d := claim()
	require.Equal(t, [4]string{text, text, text, handler}, [4]string{d.Message.ID, d.Message.Type, d.Message.Key, d.Handler})
	var payload map[string]string
	require.NoError(t, json.Unmarshal(d.Message.Payload.(json.RawMessage), &payload))
	require.Equal(t, map[string]string{text: text}, payload)
	require.Equal(t, map[string]any{text: text}, d.Message.Headers)
	require.NoError(t, store.Retry(ctx, d, 0, errors.New(text)))
	d = claim()
	require.Equal(t, text, d.LastError)
	require.NoError(t, store.Extend(ctx, d, time.Minute))
	require.NoError(t, store.Release(ctx, d))
	require.NoError(t, store.Bury(ctx, claim(), errors.New(text)))
	for _, opts := range []outbox.ListOptions{{Handler: handler}, {Type: text}, {Key: text}, {Key: text, Handler: handler, Status: "dead", Type: text}} {
		page, err := store.List(ctx, opts)
		require.NoError(t, err)
		require.Len(t, page.Items, 1, "%+v", opts)
		require.Equal(t, text, page.Items[0].LastError)
	}
	n, err := store.Requeue(ctx, d.ID)
	require.NoError(t, err)
	require.Equal(t, 1, n)
	require.NoError(t, store.Complete(ctx, claim()))
	require.NoError(t, appendTo(t, store, all...), "appending again must be a no-op")
	page, err := store.List(ctx, outbox.ListOptions{Key: text})
	require.NoError(t, err)
	require.Len(t, page.Items, 1)
	require.Equal(t, "completed", page.Items[0].Status)
}

func checkOutboxRejects(t *testing.T, store *outbox.Store, text string) {
	t.Helper()
	ctx := t.Context()
	good := outbox.Message{ID: "refused", Type: "t", Payload: 1, Handlers: []string{"h"}}
	for field, change := range map[string]func(*outbox.Message){
		"ID": func(m *outbox.Message) { m.ID = text }, "Type": func(m *outbox.Message) { m.Type = text },
		"Key": func(m *outbox.Message) { m.Key = text }, "Handlers[0]": func(m *outbox.Message) { m.Handlers = []string{text} },
	} {
		m := good
		change(&m)
		requireInvalid(t, appendTo(t, store, m), "Message[0]."+field, text)
	}
	if !utf8.ValidString(text) {
		m := good
		m.Payload = map[string]string{"a": text}
		requireInvalid(t, appendTo(t, store, m), "Message[0].Payload", text)
		m = good
		m.Headers = map[string]any{text: 1}
		requireInvalid(t, appendTo(t, store, m), "Message[0].Headers", text)
	}
	for field, opts := range map[string]outbox.ListOptions{"Handler": {Handler: text}, "Type": {Type: text}, "Key": {Key: text}} {
		_, err := store.List(ctx, opts)
		requireInvalid(t, err, "ListOptions."+field, text)
	}
	_, err := store.Claim(ctx, outbox.ClaimOptions{Handlers: []string{text}})
	requireInvalid(t, err, "ClaimOptions.Handlers[0]", text)
	_, err = store.Requeue(ctx, text)
	requireInvalid(t, err, "deliveryIDs[0]", text)
	requireInvalid(t, store.Complete(ctx, &outbox.Delivery{ID: text, Token: "t"}), "Delivery[0].ID", text)
}

func checkOutboxVictimUnreachable(t *testing.T, store *outbox.Store, text string) {
	t.Helper()
	ctx := t.Context()
	for _, d := range []*outbox.Delivery{{ID: "h:victim", Token: text}, {ID: text, Token: "t"}} {
		for _, err := range []error{store.Complete(ctx, d), store.Bury(ctx, d, nil), store.Release(ctx, d), store.Retry(ctx, d, 0, nil), store.Extend(ctx, d, time.Hour)} {
			require.Error(t, err, "%q", text)
			checkMissOrInvalid(t, err, text)
		}
	}
	for _, opts := range []outbox.ListOptions{{Handler: text}, {Type: text}, {Key: text}} {
		page, err := store.List(ctx, opts)
		checkMissOrInvalid(t, err, text)
		if err == nil {
			for _, item := range page.Items {
				require.NotEqual(t, "victim", item.Message.ID, "%+v", opts)
			}
		}
	}
	_, err := store.List(ctx, outbox.ListOptions{Status: text})
	requireInvalid(t, err, "ListOptions.Status", text)
	_, err = store.List(ctx, outbox.ListOptions{Cursor: text})
	requireInvalid(t, err, "ListOptions.Cursor", text)
	_, err = store.Requeue(ctx, text)
	checkMissOrInvalid(t, err, text)
}

// appendTo stores messages in a transaction of their own.
func appendTo(t *testing.T, store *outbox.Store, all ...outbox.Message) error {
	t.Helper()
	return store.Transaction(t.Context(), func(ctx context.Context) error { return store.Append(ctx, all...) })
}
