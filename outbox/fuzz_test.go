package outbox

import (
	"context"
	"encoding/base64"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/cursor"
	"github.com/execstore/mongostore/internal/testenv/fuzzdocs"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var fuzzTime = time.UnixMilli(1_800_000_000_000).UTC()

type fuzzClock struct{}

func (fuzzClock) Now() time.Time { return fuzzTime }

// validDelivery returns a delivery document with all fields that apply to the status.
func validDelivery(handler, event, status string) bson.D {
	doc := bson.D{
		{Key: "_id", Value: handler + ":" + event}, {Key: "event_id", Value: event}, {Key: "type", Value: "made"}, {Key: "handler", Value: handler},
		{Key: "key", Value: "k"}, {Key: "sequence", Value: int64(1)}, {Key: "status", Value: status}, {Key: "available_at", Value: fuzzTime.Add(-time.Second)},
		{Key: "attempts", Value: int64(1)}, {Key: "requeues", Value: int64(0)}, {Key: "last_error", Value: "e"}, {Key: "token", Value: "t"},
	}
	switch status {
	case statusWaitingForPredecessor:
		return append(doc, bson.E{Key: "waiting_lane", Value: handler + ":k"}, bson.E{Key: "suspect_since", Value: fuzzTime})
	case statusCompleted, statusDead:
		return append(doc, bson.E{Key: "finished_at", Value: fuzzTime.Add(-time.Second)})
	}
	return append(doc, bson.E{Key: "due_at", Value: fuzzTime.Add(-time.Second)}, bson.E{Key: "stuck_at", Value: fuzzTime.Add(-time.Second)},
		bson.E{Key: "active_lane", Value: handler + ":k"})
}

func validEvent(id string) bson.D {
	return bson.D{
		{Key: "_id", Value: id}, {Key: "type", Value: "made"}, {Key: "key", Value: "k"}, {Key: "payload", Value: `{"a":1}`}, {Key: "headers", Value: `{"n":1.5}`},
		{Key: "created_at", Value: fuzzTime}, {Key: "handlers", Value: bson.A{"h"}},
	}
}

// readDelivery passes both documents to every function that decodes them. None may panic, and a document that
// is not reported as damaged must be valid.
func readDelivery(t *testing.T, delivery, event bson.Raw) {
	d := decodeDelivery(delivery)
	out := d.toDelivery()
	damage := out.attachEvent(event)
	if d.malformedReason == "" && (d.id == "" || d.id != d.handlerID+":"+d.eventID || d.keyQueueName != "" && d.keyQueueName != keyQueueName(d.handlerID, d.orderingKey)) {
		t.Fatalf("read without damage: %+v", d)
	}
	if _, isRaw := out.Message.Payload.(interface{ MarshalJSON() ([]byte, error) }); damage == "" && !isRaw {
		t.Fatalf("no damage and no payload: %+v", out)
	}
	other := decodeDelivery(event)
	v := keyQueueSnapshot{firstWaitingID: d.id, firstWaitingSequence: d.sequence, pendingOrLeased: []storedDelivery{d, other}}
	v.blockReasonFor(other, fuzzTime)
	v.blockReasonFor(d, fuzzTime)
	v.hasCompetingLease(d, fuzzTime)
	v.isStalled()
	v.hasLeasedDelivery()
	decodeSequencesByKey([]bson.Raw{delivery, event})
	asStrings(event.Lookup("handlers"))
	encodeCursorPosition(delivery, []string{"sequence", "_id"})
	if delivery.Validate() != nil || d.rawID.Type == 0 || delivery.Lookup("suspect_since").Type == 0 {
		return
	}
	for _, model := range new(Store).buildUpdatesToClearRepairFlags([]bson.Raw{delivery}, map[string]*keyQueueSnapshot{}) {
		if _, err := bson.Marshal(model.(*mongo.UpdateManyModel).Filter); err != nil {
			t.Fatal(err)
		}
	}
}

func TestFieldsOfEveryTypeAreRead(t *testing.T) {
	t.Parallel()
	valid, event := validDelivery("h", "e", statusProcessing), validEvent("e")
	for _, doc := range append(fuzzdocs.Variants(valid), fuzzdocs.Broken(valid)...) {
		readDelivery(t, doc, fuzzdocs.Encode(event))
	}
	for _, doc := range append(fuzzdocs.Variants(event), fuzzdocs.Broken(event)...) {
		readDelivery(t, fuzzdocs.Encode(valid), doc)
	}
}

// FuzzDeliveriesAreRead passes arbitrary bytes to every decoder.
func FuzzDeliveriesAreRead(f *testing.F) {
	valid, event := fuzzdocs.Encode(validDelivery("h", "e", statusProcessing)), fuzzdocs.Encode(validEvent("e"))
	f.Add([]byte(valid), []byte(event))
	for i, doc := range append(fuzzdocs.Variants(validDelivery("h", "e", statusWaitingForPredecessor)), fuzzdocs.Broken(validDelivery("h", "e", statusDead))...) {
		if i%25 == 0 {
			f.Add([]byte(doc), []byte(event))
		}
	}
	for i, doc := range append(fuzzdocs.Variants(validEvent("e")), fuzzdocs.Broken(validEvent("e"))...) {
		if i%25 == 0 {
			f.Add([]byte(valid), []byte(doc))
		}
	}
	f.Fuzz(func(t *testing.T, delivery, event []byte) { readDelivery(t, delivery, event) })
}

// fuzzStore returns a store on a standalone server, because the fuzz tests need no transactions.
func fuzzStore(f *testing.F) (*Store, *mongotest.Commands) {
	server := mongotest.Standalone(f)
	_, database := server.Database(f)
	sent := &mongotest.Commands{}
	s, err := New(server.Client(f, options.Client().SetMonitor(sent.Monitor())), Config{Database: database, Clock: fuzzClock{}})
	require.NoError(f, err)
	return s, sent
}

// listVariants cover every sort order of List.
var listVariants = []ListOptions{
	{}, {Handler: "h"}, {Key: "k"}, {Status: statusDead}, {Status: statusCompleted}, {Status: statusWaitingForPredecessor}, {Status: statusWaitingForPredecessor, Handler: "h"}, {Status: statusPending, Type: "made"},
}

func FuzzCursorsOfList(f *testing.F) {
	s, sent := fuzzStore(f)
	for _, status := range []string{statusWaitingForPredecessor, statusDead, statusCompleted, statusPending} {
		for _, event := range []string{"1", "2"} {
			_, err := s.deliveries.InsertOne(f.Context(), validDelivery("h", status+event, status))
			require.NoError(f, err)
		}
	}
	for i, opts := range listVariants {
		opts.Limit = 1
		page, err := s.List(f.Context(), opts)
		require.NoError(f, err)
		plain, _ := base64.RawURLEncoding.DecodeString(page.Next)
		f.Add(uint8(i), uint8(0), []byte(page.Next))
		f.Add(uint8(i), uint8(1), plain)
		for _, v := range fuzzdocs.Values() {
			at := bson.D{}
			for _, field := range opts.sortFields() {
				at = append(at, bson.E{Key: field, Value: v})
			}
			f.Add(uint8(i), uint8(2), []byte(fuzzdocs.Encode(at)))
		}
	}
	f.Fuzz(func(t *testing.T, which, form uint8, text []byte) {
		opts := listVariants[int(which)%len(listVariants)]
		opts.Limit, opts.Cursor = 1, string(text)
		switch form % 3 {
		case 1:
			opts.Cursor = base64.RawURLEncoding.EncodeToString(text)
		case 2:
			opts.Cursor = cursor.Encode(string(text), opts.filterDigest())
		}
		page, err := s.List(t.Context(), opts)
		if err != nil && !errors.Is(err, mongostore.ErrInvalid) {
			t.Fatal(err)
		}
		if err == nil && len(page.Items) > 1 {
			t.Fatal("the page exceeds its limit")
		}
		for _, c := range sent.Commands() {
			requireNoForeignOperator(t, c.Body.Lookup("filter"))
		}
		sent.Reset()
	})
}

// requireNoForeignOperator fails the test if a filter has an operator that List does not use.
func requireNoForeignOperator(t *testing.T, v bson.RawValue) {
	doc, ok := v.DocumentOK()
	if arr, isArray := v.ArrayOK(); isArray {
		doc, ok = bson.Raw(arr), true
	}
	if !ok {
		return
	}
	elements, err := doc.Elements()
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range elements {
		known := []string{"$and", "$or", "$eq", "$gt", "$gte", "$lt", "$in", "$type", "$not", "$exists"}
		if strings.HasPrefix(e.Key(), "$") && !slices.Contains(known, e.Key()) {
			t.Fatalf("%s reached the server: %s", e.Key(), v)
		}
		requireNoForeignOperator(t, e.Value())
	}
}

// FuzzOutboxToleratesDamagedDocuments stores a fuzzed delivery and event next to a valid pair, and calls
// every method that needs no transaction.
func FuzzOutboxToleratesDamagedDocuments(f *testing.F) {
	mongotest.SkipIfShort(f, "sends many commands")
	s, _ := fuzzStore(f)
	f.Add(uint8(0), uint16(0), uint16(0), []byte(nil))
	for i := range uint16(60) {
		f.Add(uint8(i), i*11, i*5, []byte(nil))
	}
	statuses := []string{statusPending, statusWaitingForPredecessor, statusProcessing, statusCompleted, statusDead}
	f.Fuzz(func(t *testing.T, which uint8, one, other uint16, raw []byte) {
		valid := validDelivery("h", "e", statuses[int(which)%len(statuses)])
		delivery := fuzzdocs.Encode(fuzzdocs.Variant(fuzzdocs.Variant(valid, one), other))
		event := fuzzdocs.Encode(fuzzdocs.Variant(validEvent("e"), other/2))
		if doc := bson.Raw(raw); len(raw) > 0 && len(raw) < 1<<16 && doc.Validate() == nil {
			delivery = doc
		}
		for _, coll := range []*mongo.Collection{s.deliveries, s.events} {
			if _, err := coll.DeleteMany(t.Context(), bson.D{}); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := s.deliveries.InsertOne(t.Context(), delivery); err != nil {
			return // the server rejects the document
		}
		_, _ = s.events.InsertOne(t.Context(), event)
		neighbour := validDelivery("h", "sound", statusPending)
		neighbour[4].Value, neighbour[len(neighbour)-1].Value = "other", "h:other"
		if _, err := s.deliveries.InsertOne(t.Context(), neighbour); err != nil {
			return // the fuzzed document has the same _id
		}
		_, _ = s.events.InsertOne(t.Context(), validEvent("sound"))
		ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
		defer cancel()
		s.callAll(ctx, t)
	})
}

func requireExpectedError(t *testing.T, what string, err error) {
	t.Helper()
	if err != nil && !errors.Is(err, mongostore.ErrLeaseLost) && !errors.Is(err, mongostore.ErrInvalid) {
		t.Fatalf("%s: %v", what, err)
	}
}

func (s *Store) callAll(ctx context.Context, t *testing.T) {
	ids := map[string]bool{}
	for _, opts := range listVariants {
		pages := 0
		for opts.Limit = 1; ; pages++ {
			page, err := s.List(ctx, opts)
			if err != nil || pages > 3 {
				t.Fatalf("List %+v, page %d: %v", opts, pages, err)
			}
			for _, item := range page.Items {
				ids[item.ID] = true
			}
			if opts.Cursor = page.Next; page.Next == "" {
				break
			}
		}
	}
	if !ids["h:sound"] {
		t.Fatal("List omits the valid delivery")
	}
	for opts, pages := (StuckOptions{Limit: 1}), 0; ; pages++ {
		page, err := s.Stuck(ctx, opts)
		if err != nil || pages > 3 {
			t.Fatalf("Stuck, page %d: %v", pages, err)
		}
		if opts.Cursor = page.Next; page.Next == "" {
			break
		}
	}
	_, err := s.Stats(ctx)
	requireExpectedError(t, "Stats", err)
	requireExpectedError(t, "repair", s.repairFlaggedKeyQueues(ctx, s.newPoller(true)))
	s.stallRepair.lastFullScanForStalledKeysAt, s.stallRepair.resumeScanAfterHandlerAndKey = time.Time{}, ""
	requireExpectedError(t, "sweep", s.repairNextPageOfKeyQueues(ctx, time.Now()))
	taken := false
	for range 3 {
		ds, err := s.Claim(ctx, ClaimOptions{Handlers: []string{"h", "x"}})
		requireExpectedError(t, "Claim", err)
		for _, d := range ds {
			taken = taken || d.ID == "h:sound"
			requireExpectedError(t, "Extend", s.Extend(ctx, d, time.Minute))
			requireExpectedError(t, "Complete", s.Complete(ctx, d))
		}
	}
	if !taken {
		t.Fatal("the valid delivery was not claimed")
	}
	for id := range ids {
		if id == "" {
			continue
		}
		_, err := s.Requeue(ctx, id)
		requireExpectedError(t, "Requeue", err)
		requireExpectedError(t, "Release", s.Release(ctx, &Delivery{ID: id, Token: "t"}))
		requireExpectedError(t, "Retry", s.Retry(ctx, &Delivery{ID: id, Token: "t"}, 0, errors.New("e")))
		requireExpectedError(t, "Bury", s.Bury(ctx, &Delivery{ID: id, Token: "t"}, nil))
		requireExpectedError(t, "Complete", s.Complete(ctx, &Delivery{ID: id, Token: "t"}))
	}
	_, _, err = s.findDueHandlers(ctx, s.newPoller(true), []string{"h", "x"}, 0)
	requireExpectedError(t, "findDueHandlers", err)
}
