package main

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// newOnlyRunsFixture has the waiting run "ok" and the failed run "fail" in a queue, beside a store that is only set up.
func newOnlyRunsFixture(t *testing.T, queue string) (*flowFixture, *mongostore.Store) {
	t.Helper()
	mongotest.SkipIfShort(t, "creates many indexes")
	s := newFlowFixture(t, mongostore.Config{}, queue)
	store := s.setUpStore(t, mongostore.Config{})
	require.NoError(t, s.engine.Setup(t.Context()))
	s.start(t, "ok", "fail")
	s.clock.Advance(48 * time.Hour)
	return s, store
}

// useAnotherStore keeps commands from assuming the fixture's queue.
func (s *fixture) useAnotherStore(t *testing.T) {
	t.Helper()
	require.NoError(t, s.db.CreateCollection(t.Context(), "zz_bell"))
	_, err := s.db.Collection("zz_executions").InsertOne(t.Context(), bson.M{"_id": "x"})
	require.NoError(t, err)
}

func (s *fixture) useOutboxToo(t *testing.T) {
	t.Helper()
	require.NoError(t, s.db.CreateCollection(t.Context(), "outbox_deliveries"))
	_, err := s.db.Collection("outbox_keys").InsertOne(t.Context(), bson.M{"_id": "k", "n": 1})
	require.NoError(t, err)
}

func TestCommandsUseTheOnlyQueueInUse(t *testing.T) {
	t.Parallel()
	for queue, flag := range map[string]string{"": "-flow", "mail": "-queue mail"} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			s, _ := newOnlyRunsFixture(t, queue)
			s.useOutboxToo(t)
			require.Empty(t, s.requireRun(t, "show ok", exitOK, "signal approval").err)
			require.Equal(t, "fail\nok\n", s.requireRun(t, "list -ids", exitOK).out)
			s.requireRun(t, "show ok -period 1", exitOK, "step charge")
			s.requireRun(t, "stats -json", exitOK, `"retrying"`)
			s.requireRun(t, "signal ok approval 1 -yes", exitOK)

			notice := "using " + flag + ", because no other store or queue of database " + s.db.Name() + " is in use"
			s.requireRun(t, "pause ok", exitDryRun, notice, "run again with -yes "+flag)
			s.requireRun(t, "purge -older 1d -yes", exitOK, "0 of 0 finished executions") // a periodic job for the unused store
			require.NotContains(t, s.run(t, "setup").err, notice)
			require.NotContains(t, s.run(t, "start", "order", "new").err, notice)
			s.requireRun(t, "after-restore -yes", exitOK)
			s.requireRun(t, "delete fail -yes", exitOK, notice)
		})
	}
}

func TestFlagsAndVariablesWinOverTheOnlyQueueInUse(t *testing.T) {
	t.Parallel()
	s, _ := newOnlyRunsFixture(t, "mail")
	s.requireRun(t, "purge -older 1d -yes -flow=false", exitOK, "0 of 0 finished executions")
	s.requireRun(t, "show ok -flow=false", exitNotFound, "use -queue mail for")
	s.requireRun(t, "show absent -flow=false", exitNotFound, "`mongostore list -flow=false`")
	s.requireRun(t, "show ok -flow", exitNotFound, "use -queue mail for")
	s.requireRun(t, "show ok -outbox", exitNotFound, "use -queue mail for")
	for _, line := range []string{"pause ok -prefix typo_", "pause ok -outbox-prefix x_", "repair -all -accept-status X"} {
		require.NotContains(t, s.run(t, strings.Fields(line)...).err, "using -queue", line)
	}
	s.queueVariable = "other"
	s.requireRun(t, "show ok", exitNotFound, "use -queue mail for")
}

func TestStoreStaysInUseWhileItIsEmpty(t *testing.T) {
	t.Parallel()
	s, store := newOnlyRunsFixture(t, "")
	commit(t, store, order{Header: mongostore.Header{ID: "ok"}}, changesEmittingTo("x"))
	s.requireRun(t, "delete ok -yes", exitOK, "1 execution")

	s.requireRun(t, "delete fail -yes", exitNotFound, "use -flow for")
	s.requireRun(t, "resume fail -flow=false", exitNotFound, "use -flow for")
	s.requireRun(t, "purge -older 1d -yes", exitOK, "0 of 0 finished executions")
}

func TestStoreWithAnotherPrefixPreventsTheChoice(t *testing.T) {
	t.Parallel()
	s, _ := newOnlyRunsFixture(t, "")
	commit(t, s.setUpStore(t, mongostore.Config{Prefix: "app_"}), order{Header: mongostore.Header{ID: "x"}}, mongostore.Changes{})
	s.requireRun(t, "delete fail -yes", exitNotFound, "use -flow for")
}

func TestCollectionsOfTheApplicationAreNoStores(t *testing.T) {
	t.Parallel()
	s, _ := newOnlyRunsFixture(t, "")
	for _, name := range []string{"deliveries", "job_executions"} {
		_, err := s.db.Collection(name).InsertOne(t.Context(), bson.M{})
		require.NoError(t, err)
	}
	s.requireRun(t, "show ok", exitOK)
}

func TestNewQueueIsUsedIfNoOtherStoreExists(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "creates many indexes")
	s := newFixture(t, mongotest.Standalone(t))
	s.requireRun(t, "setup -queue mail -yes", exitOK)
	s.requireRun(t, "stats -json", exitOK, `"retrying"`)
	s.requireRun(t, "purge -older 1d -yes", exitOK, "0 of 0 finished runs")

	s.requireRun(t, "setup -yes", exitOK)

	require.NotContains(t, s.requireRun(t, "stats -json", exitOK).out, `"retrying"`)
}

func TestCommandsUseTheOutboxUntilAnotherStoreIsInUse(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "creates many indexes")
	s := newFixture(t, mongotest.ReplicaSet(t))
	store := s.setUpStore(t, mongostore.Config{})
	publish(t, s.setUpOutbox(t), "", "e-1")
	s.requireRun(t, "show e-1", exitOK, "order.paid")
	s.requireRun(t, "list -handler mailer", exitOK, "mailer:e-1")
	s.requireRun(t, "retire mailer", exitDryRun, "using -outbox, because")
	require.Empty(t, s.requireRun(t, "list -label a=b -ids", exitOK).out)
	s.requireRun(t, "purge -older 1d -prefix typo_", exitNotFound)
	s.requireRun(t, "purge -older 1d -outbox-prefix typo_", exitOK, "finished executions")

	commit(t, store, order{Header: mongostore.Header{ID: "o-1"}}, mongostore.Changes{})

	s.requireRun(t, "show e-1", exitNotFound, "use -outbox for")
	s.requireRun(t, "bury mailer:e-1", exitNotFound, "use -outbox for")
	s.requireRun(t, "show o-1 -outbox", exitNotFound, "omit -flow, -queue and -outbox for")
	s.requireRun(t, "retire mailer", exitUsage, "requires -outbox")
}

func TestDocumentedRoleFindsTheOnlyQueueInUse(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server")
	s := newRoleFixture(t, mongotest.StartWithAuth(t))
	_, err := flow.Register[int, int](storetest.NewEngine(t, s.store, flow.Options{}), "order", nil).Start(t.Context(), "order-7", 0)
	require.NoError(t, err)
	s.application(t).requireRun(t, "show order-7", exitOK)
	s.userOf(t, s.role.Flow).requireRun(t, "show order-7", exitOK)
}

func TestSearchForStoresReadsFewDocuments(t *testing.T) {
	t.Parallel()
	s, _ := newOnlyRunsFixture(t, "")
	_, err := s.db.Collection("outbox_deliveries").InsertMany(t.Context(), []any{bson.M{}, bson.M{}, bson.M{}})
	require.NoError(t, err)
	var sent mongotest.Commands
	client := mongotest.Connect(t, s.uri, options.Client().SetMonitor(sent.Monitor()))
	a := &app{processEnvironment: processEnvironment{stderr: io.Discard}, dbName: s.db.Name(), client: client}
	a.selectStore(false)
	stores, err := a.findStores(t.Context())
	require.NoError(t, err)
	require.Len(t, stores, 3)

	sent.Reset()
	for _, store := range stores {
		_, err := a.isInUse(t.Context(), store)
		require.NoError(t, err)
		require.False(t, a.holdsID(t.Context(), store, "absent"))
	}

	require.NotEmpty(t, sent.Commands())
	for _, c := range sent.Commands() {
		totals := mongotest.Explain(t, s.db, c.Body)
		require.False(t, totals.CollectionScan(), "%s", c.Body)
		require.LessOrEqual(t, totals.DocsExamined, int64(2), "%s", c.Body)
	}
}
