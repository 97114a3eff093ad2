package costs_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// Each of several executions has 500 moved event IDs. No query may read those of another execution.
func TestCommandsForMovedEventIDs(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	db := client.Database(database)
	var sent mongotest.Commands
	store := newRecordedStore(t, server, database, mongostore.Config{}, &sent)
	insertMixedExecutions(t, db.Collection("executions"))
	ctx := t.Context()
	var o order
	update := func(id, eventID string) error {
		opts := mongostore.UpdateOptions{EventID: eventID, Create: true}
		_, err := store.Update(ctx, id, &o, opts, func(*mongostore.Changes) error { return nil })
		return err
	}
	check := func(name string, maxExamined int64, err error, want ...string) {
		t.Helper()
		require.NoError(t, err, name)
		require.Equal(t, want, sent.Names(), name)
		for _, command := range sent.Commands() {
			if _, isInsert := command.Body.Lookup("insert").StringValueOK(); !isInsert {
				totals := mongotest.Explain(t, db, command.Body)
				require.LessOrEqual(t, max(totals.KeysExamined, totals.DocsExamined), maxExamined, "%s: %s", name, command.Body)
				require.False(t, totals.CollectionScan() || totals.Stages["SORT"], "%s: %v", name, totals.Stages)
			}
		}
		sent.Reset()
	}
	ids := []string{"a", "b", "c", "d"}
	for _, id := range ids {
		require.NoError(t, update(id, "first"))
		storetest.AddEvents(t, db.Collection("executions"), id, "old-", 2000)
		sent.Reset()
		check("the Update that stores the token", 1, update(id, "token"), "find", "update")
		storetest.AddEvents(t, db.Collection("executions"), id, "recent-", 100)
		check("the first Update that moves IDs", 1, update(id, "move"), "find", "find", "update", "insert", "update", "update")
	}
	check("a later Update", 1, update("b", "new"), "find", "find", "update")
	version := o.Version
	check("an Update with a moved ID", 1, update("b", "old-7"), "find", "find")
	_, err := admin.FlowSupportOf(store).HasProcessedInRanges(ctx, "b", document.EventIDRange{First: "old-", Last: "old-~"})
	check("a range that the document has", 1, err, "find")
	_, err = admin.FlowSupportOf(store).HasProcessedInRanges(ctx, "b", document.EventIDRange{First: "absent-", Last: "absent-~"})
	check("a range of moved IDs", 1, err, "find", "find")
	_, err = store.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: time.Unix(-1, 0)})
	check("Purge", 2*int64(len(ids)), err, "find", "find", "find")
	check("Delete", 1, store.Delete(ctx, "b", version), "delete", "find", "find", "find", "delete", "delete", "delete")
	left, err := db.Collection("event_ids").CountDocuments(ctx, bson.D{})
	require.NoError(t, err)
	require.EqualValues(t, 1500, left)
}
