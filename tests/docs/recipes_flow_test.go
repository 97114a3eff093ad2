package docs_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

func testTransactionRecipe(t *testing.T, r *recipe) {
	db := r.newDatabase(t, r.authServer, nil)
	requireOrders := func(want int, filter bson.M) {
		t.Helper()
		n, err := db.Collection("orders").CountDocuments(t.Context(), filter)
		require.NoError(t, err)
		require.EqualValues(t, want, n)
	}

	// The insert fails after Start has written the run. This first process may call Setup.
	rejectAll := options.CreateCollection().SetValidator(bson.M{"_id": bson.M{"$exists": false}})
	require.NoError(t, db.CreateCollection(t.Context(), "orders", rejectAll))
	aborted := db.start()
	require.Empty(t, aborted.requireExit(1))
	require.Contains(t, aborted.stderr.String(), "Document failed validation")
	requireOrders(0, bson.M{})
	_, err := db.engine.Describe(t.Context(), "order-1")
	require.ErrorIs(t, err, mongostore.ErrNotFound)

	require.NoError(t, db.RunCommand(t.Context(), bson.D{{Key: "collMod", Value: "orders"}, {Key: "validator", Value: bson.M{}}}).Err())
	db.useDocumentedRole("orders")
	db.uri += "&readPreference=secondaryPreferred"
	for range 2 { // the second process repeats the request
		require.Equal(t, "confirmed a book\n", db.start().requireExit(0))
		requireOrders(1, bson.M{"item": "a book", "confirmed": true})
		mongostoretest.RequireStatus(t, db.engine.Store(), "order-1", "DONE")
	}

	// A repeat must commit too, because a failover could still undo the order that it finds.
	db.uri += "&appName=" + db.Name()
	r.authServer.FailCommand(t, mongotest.FailPoint{
		Commands: []string{"commitTransaction"}, AppName: db.Name(),
		WriteConcernError: bson.D{{Key: "code", Value: 100}, {Key: "errmsg", Value: "no majority"}},
	})
	require.Empty(t, db.start().requireExit(1))
}

func testPublishRecipe(t *testing.T, r *recipe) {
	db := r.newDatabase(t, r.authServer, nil)
	first := db.start() // may call Setup
	first.requireLine("mail about order-1 for a book")
	first.sendSIGTERM()
	require.Empty(t, first.requireExit(0))

	// To take the signal, the second process must replay the step that publishes.
	db.useDocumentedRole()
	require.NoError(t, db.engine.Signal(t.Context(), "order-1", "shipped", "parcel-7", ""))
	second := db.start()
	require.Equal(t, "parcel-7", db.awaitResult("order-1"))
	second.sendSIGTERM()
	require.Empty(t, second.requireExit(0))
	stats, err := db.events.Stats(t.Context())
	require.NoError(t, err)
	require.Equal(t, outbox.Stats{Completed: 1}, stats)
}

func testDeployRecipe(t *testing.T, r *recipe) {
	db := r.newDatabase(t, mongotest.Standalone(t), nil)
	call := func(release, action, id string) string { return db.start(release, action, id).requireExit(0) }
	require.Equal(t, "charge: a book\nold is WAITING\n", call("1", "start", "old"))
	require.Empty(t, db.start("2", "check").requireExit(0))
	careless := db.start("3", "check")
	careless.requireExit(1)
	require.Contains(t, careless.stderr.String(), `run "old" does not reach "signal shipped#1", "step charge"; it stops at "step check fraud"`)
	require.Equal(t, "email: a book\nold is DONE\n", call("2", "ship", "old"))
	require.Equal(t, "check fraud: a book\ncharge: a book\nnew is WAITING\n", call("2", "start", "new"))

	// The page promises that an old process leaves a run of the new version alone, and also one of a new workflow.
	input := "a pen"
	rewritten := flow.Register[any, string](db.engine, "order.v2", nil)
	_, err := rewritten.Start(t.Context(), "rewritten", input)
	require.NoError(t, err)
	require.Equal(t, "new is RETRYING\n", call("1", "ship", "new"))
	mongostoretest.RequireStatus(t, db.engine.Store(), "rewritten", "RETRYING")
	_, err = rewritten.Start(t.Context(), "old", input)
	require.ErrorIs(t, err, mongostore.ErrExists, "the page says how to treat a request that is repeated across the deploy")

	call("1", "start", "charged")
	require.Equal(t, "charged is RETRYING\n", call("3", "ship", "charged"), "the careless release executes no step of an old run")
}

func testDebounceRecipe(t *testing.T, r *recipe) {
	db := r.newDatabase(t, r.authServer, nil)
	require.NoError(t, db.engine.Setup(t.Context()))
	db.useDocumentedRole()
	lines := strings.Split(strings.TrimSpace(db.start().requireExit(0)), "\n")
	require.ElementsMatch(t, []string{"index readme e", "mail user-7 [a b c]", "mail user-7 [d e]"}, lines)
	require.Empty(t, db.start().requireExit(0), "the keys deduplicate the events")

	_, err := flow.Register[string, any](db.engine, "index", nil).SignalWithStart(t.Context(), "index/readme", "readme", "edit", 1, "")
	require.NoError(t, err)
	_, err = flow.Register[string, any](db.engine, "digest", nil).SignalWithStart(t.Context(), "digest/user-7", "user-7", "notice", 1, "")
	require.NoError(t, err)
	process := db.start()
	for id, name := range map[string]string{"index/readme": "edit", "digest/user-7": "notice"} {
		isBlocked := func() bool {
			d, err := db.engine.Describe(t.Context(), id)
			return err == nil && d.Summary.ActivePath == "blocked"
		}
		require.Eventually(t, isBlocked, mongotest.Timeout, 10*time.Millisecond, "an unreadable event blocks %s", id)
		require.NoError(t, db.engine.DiscardSignals(t.Context(), id, name))
	}
	require.Empty(t, process.requireExit(0), "a run whose only event was discarded calls no service")
}
