package main

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

const listedDocuments = 4000

// storeListedDocuments stores runs that match every filter of list, and deliveries in four statuses.
func (s *fixture) storeListedDocuments(t *testing.T) {
	var runs, deliveries []any
	now := time.Now()
	for i := range listedDocuments {
		n := i * 7 % listedDocuments // so that the order of insertion is not that of the IDs
		runs = append(runs, bson.M{
			"_id": fmt.Sprintf("r-%05d", n), "version": 1, "data": "{}", "definition_id": "order", "parent_id": "p",
			"status": []string{"DONE", "FAILED"}[n%2], "labels": document.EncodeLabels(map[string]string{"a": "1", "b": "2"}),
			"finished_at": document.Seconds(now), "paused_at": 1e9, "restored_at": 1e9, "due_at": document.PausedDueAt,
		})
		status := []string{"pending", "waiting", "completed", "dead"}[n%4]
		delivery := bson.M{
			"_id": fmt.Sprintf("h:e-%05d", n), "event_id": fmt.Sprintf("e-%05d", n), "handler": "h", "type": "t", "key": "k",
			"sequence": n + 1, "status": status,
		}
		delivery[map[string]string{"pending": "due_at", "waiting": "created_at", "completed": "finished_at", "dead": "finished_at"}[status]] = now
		if status == "waiting" {
			delivery["waiting_lane"] = "h:k"
		}
		deliveries = append(deliveries, delivery)
	}
	_, err := s.coll("flow_executions").InsertMany(t.Context(), runs)
	require.NoError(t, err)
	_, err = s.coll("outbox_deliveries").InsertMany(t.Context(), deliveries)
	require.NoError(t, err)
}

// profile runs a command line, and returns the number of documents or index keys that it has examined, whichever is higher.
func (s *fixture) profile(t *testing.T, line string) (_ runResult, examined int) {
	require.NoError(t, s.db.RunCommand(t.Context(), bson.M{"profile": 2}).Err())
	r := s.requireRun(t, line, exitOK)
	require.NoError(t, s.db.RunCommand(t.Context(), bson.M{"profile": 0}).Err())
	var operations []struct {
		Docs int `bson:"docsExamined"`
		Keys int `bson:"keysExamined"`
	}
	cursor, err := s.coll("system.profile").Find(t.Context(), bson.D{})
	require.NoError(t, err)
	require.NoError(t, cursor.All(t.Context(), &operations))
	require.NoError(t, s.coll("system.profile").Drop(t.Context()))
	for _, op := range operations {
		examined += max(op.Docs, op.Keys)
	}
	return r, examined
}

func TestListExaminesEachDocumentAFewTimes(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	s := newFixture(t, mongotest.ReplicaSet(t))
	require.NoError(t, storetest.NewEngine(t, s.setUpStore(t, mongostore.Config{}), flow.Options{}).Setup(t.Context()))
	s.setUpOutbox(t)
	s.storeListedDocuments(t)
	const all = listedDocuments
	for filters, rows := range map[string]int{
		"-restored": all, "-flow -paused": all, "-restored -status DONE -definition order -parent p -label a=1 -begins r-": all / 2,
		"-restored -finished": all, "-flow": all, "-flow -finished": all, "-flow -status DONE,FAILED": all,
		"-flow -definition order": all, "-flow -parent p": all,
		"-flow -begins r-": all, "-flow -label a=1 -label b=2": all, "-flow -status DONE -definition order -parent p -label a=1": all / 2,
		"-outbox": all, "-outbox -handler h": all, "-outbox -key k": all, "-outbox -type t": all, "-outbox -key k -status dead": all / 4,
		"-outbox -status pending": all / 4, "-outbox -status waiting": all / 4, "-outbox -status completed": all / 4,
		"-outbox -status dead": all / 4, "-outbox -handler h -status pending": all / 4, "-outbox -handler h -status waiting": all / 4,
		"-outbox -handler h -status completed": all / 4, "-outbox -handler h -status dead": all / 4,
	} {
		r, examined := s.profile(t, "list -ids "+filters)
		ids := strings.Fields(r.out)
		assert.Len(t, ids, rows, filters)
		assert.True(t, strings.Contains(filters, "-finished") || slices.IsSorted(ids), filters)
		assert.Less(t, examined, 5*all, filters)
		t.Logf("%s examines %d", filters, examined)
	}
}

func TestListOfManyPausedRunsChecksThoseAfterTheFirstPage(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	s := newQueueWithRuns(t)
	s.storeListedDocuments(t)
	for id, update := range map[string]bson.M{
		"r-00500": {"$set": bson.M{"version": "damaged"}},
		"r-00502": {"$unset": bson.M{"paused_at": 1}},
		"r-00504": {"$unset": bson.M{"status": 1}, "$set": bson.M{"data": `{"status":"FAILED"}`}}, // as harel stores it
	} {
		_, err := s.coll("flow_executions").UpdateByID(t.Context(), id, update)
		require.NoError(t, err)
	}
	require.NoError(t, s.coll("flow_executions").Indexes().DropAll(t.Context()))
	r := s.requireRun(t, "list -flow -paused -status DONE -ids", exitOK, "r-00498\nr-00500\nr-00506\n")
	require.Contains(t, r.err, "r-00500")
}
