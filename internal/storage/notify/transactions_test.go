package notify_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// inForeignSession stands for the ctx of a transaction that the application has begun.
var inForeignSession = mongo.NewSessionContext(context.Background(), new(mongo.Session))

func TestWriteIsAnnouncedOnceItsVersionIsVisible(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	var docs []any
	for i := range 100 {
		docs = append(docs, bson.M{"_id": fmt.Sprint(i), "version": 1})
	}
	_, err := s.db.Collection("docs").InsertMany(t.Context(), docs)
	require.NoError(t, err)
	var sent mongotest.Commands
	sent.IncludeNotifier = true
	client := s.server.Client(t, options.Client().SetMonitor(sent.Monitor()))
	transactions := notify.NewTransactions(client.Database(s.db.Name()).Collection("docs"))
	announced := make(chan string, 3)

	transactions.AfterCommit(inForeignSession, "missing", 0, func() { announced <- "missing" })
	transactions.AfterCommit(inForeignSession, "0", 2, func() { announced <- "older" })
	transactions.AfterCommit(inForeignSession, "1", 1, func() { announced <- "visible" })

	require.Equal(t, "visible", mongotest.Receive(t, announced))
	require.Empty(t, announced)
	cost := mongotest.Explain(t, s.db, sent.Commands()[0].Body)
	require.LessOrEqual(t, cost.DocsExamined, int64(2))
	transactions.Flush() // ends the reads
}

func TestFlushAnnouncesTheRemainingWrites(t *testing.T) {
	t.Parallel()
	transactions := notify.NewTransactions(newFixture(t, mongotest.Standalone(t)).db.Collection("docs"))
	announced := make(chan bool, 1)
	transactions.AfterCommit(inForeignSession, "missing", 0, func() { announced <- true })

	transactions.Flush()

	require.Len(t, announced, 1)
}
