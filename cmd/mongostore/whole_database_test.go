package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func TestDoctorChecksEveryQueue(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s, cfg := newFixture(t, mongotest.Standalone(t)), mongostore.Config{Prefix: "app_"}
	s.withPastQueue(t, cfg, "").startInPast(t, "ok")
	s.withPastQueue(t, cfg, "mail").startInPast(t, "retry")
	require.NoError(t, s.coll("app_flow_executions").Indexes().DropOne(t.Context(), indexes.FailingRuns.Name))

	var all []string
	for _, f := range s.requireRun(t, "doctor -prefix app_ -json", exitProblemFound).jsonLines(t) {
		if check := f["check"].(string); f["level"] != "ok" || check == "majority" || strings.HasSuffix(check, "work") {
			all = append(all, fmt.Sprint(check, " ", f["level"], " ", f["queue"]))
		}
	}
	require.Equal(t, []string{"majority ok <nil>", "queue-setup note ", "queue-work ok ", "queue-work bad mail"}, all)
	s.requireRun(t, "doctor -prefix app_", exitProblemFound, "BAD   queue-work (mail): 1 run has", "note  queue-setup (default queue):")
	report := s.doctorReport(t, "-prefix app_", exitProblemFound)
	require.Contains(t, report["queue-work bad"], "`mongostore retry ", "a single run is named")
	require.NotContains(t, report["queue-work bad"], "-all")
	s.requireRun(t, "stats -prefix app_ -flow", exitOK, "runs with pending work")
	require.Contains(t, s.paste(t, report["queue-work bad"]).out, "retry  retrying")
	require.Contains(t, s.paste(t, report["queue-setup note"]).err, "is missing 1 index (run_failing)")
	require.NotContains(t, s.doctorReport(t, "-prefix app_ -flow", exitOK), "setup note")

	s.setUpStore(t, cfg)
	require.Contains(t, s.doctorReport(t, "-prefix app_", exitProblemFound), "work ok")
	for _, name := range []string{"stats", "stuck", "dead"} {
		want := fmt.Sprintf("runs are not included: see `mongostore %s -prefix app_ -flow` and `mongostore %[1]s -prefix app_ -queue mail`", name)
		require.Contains(t, s.requireRun(t, name+" -prefix app_", exitOK).err, want)
	}
}

func TestQueueWhoseWorkerNeverStartedIsFound(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.Standalone(t))
	s.setUpStore(t, mongostore.Config{})
	commit(t, s.openStore(t, mongostore.Config{Prefix: "flow_plain_"}), order{Header: mongostore.Header{ID: "o"}}, changesEmittingTo("x"))
	s.setUpStore(t, mongostore.Config{Prefix: "flow_empty_"})
	s.requireRun(t, "doctor", exitOK)

	store := s.openStore(t, mongostore.Config{Clock: mongostoretest.NewClock(time.Now().Add(-time.Hour))})
	e, err := flow.New(store, flow.Options{Queue: "mail"})
	require.NoError(t, err)
	_, err = flow.Register(e, "send", func(*flow.Context, int) (int, error) { return 0, nil }).Start(t.Context(), "a", 0)
	require.NoError(t, err)
	s.requireRun(t, "doctor", exitProblemFound, "BAD   queue-work (mail)")
	require.NotRegexp(t, "queue=(plain|empty)|Nothing is stuck", s.startMonitor(t).requireText("", "queue=mail"))
	s.requireRun(t, "after-restore", exitDryRun, "flow_mail_counters")

	_, err = s.coll("flow_mail_executions").UpdateByID(t.Context(), "a", bson.M{"$unset": bson.M{"run": ""}}) // absent in older runs
	require.NoError(t, err)
	s.requireRun(t, "show a -flow=false", exitNotFound, "use -queue mail")
}

func TestMonitorNoticesNewParts(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.Standalone(t))
	s.withPastQueue(t, mongostore.Config{Codec: taggedCodec{}}, "mail").startInPast(t, "ok")
	var sent mongotest.Commands
	now := time.Now()
	env := processEnvironment{now: func() time.Time { return now }, getenv: func(string) string { return "" }}
	a := &app{processEnvironment: env, dbName: s.db.Name()}
	a.client = mongotest.Connect(t, s.uri, options.Client().SetMonitor(sent.Monitor()))
	a.selectStore(false)
	pages, err := a.newMonitor(t.Context(), monitor.Options{Authorize: monitortest.View})
	require.NoError(t, err)
	m := pages.(*databaseMonitor)
	defer m.close()
	status := func(query string) int {
		w := httptest.NewRecorder()
		pages.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/?"+query, nil))
		return w.Code
	}
	require.Equal(t, []int{200, 200}, []int{status(""), status("queue=mail&page=execution&id=ok")})

	s.setUpStore(t, mongostore.Config{})
	s.withPastQueue(t, mongostore.Config{}, "").startInPast(t, "ok")
	s.withPastQueue(t, mongostore.Config{WriteConcern: writeconcern.W1()}, "fast").startInPast(t, "ok")
	sent.Reset()
	require.Equal(t, http.StatusNotFound, status("queue=fast"))
	require.Empty(t, sent.Commands())
	now = now.Add(discoveryInterval)
	require.Equal(t, []int{200, 200, 200}, []int{status("queue=fast"), status("queue=-"), status("page=executions")})
	found := m.current.Load()
	require.Empty(t, found.unlisted)
	require.Same(t, found.queues[0].origin, found.queues[2].origin, "runs link to their relatives in other queues")
	require.NotSame(t, found.queues[0].origin, found.queues[1].origin, "a queue keeps its write concern")

	a.client = mongotest.Connect(t, s.uri)
	require.NoError(t, a.client.Disconnect(t.Context()))
	now = now.Add(discoveryInterval)
	require.Equal(t, http.StatusOK, status("queue=fast"))
	require.Contains(t, m.current.Load().unlisted, "the search for new queues failed")
}

func testQueuesWithRole(t *testing.T, s *roleFixture) {
	s.withPastQueue(t, mongostore.Config{}, "").startInPast(t, "panic")
	for _, user := range []*fixture{s.application(t), s.userOf(t, s.role.Flow)} {
		report := user.doctorReport(t, "", exitProblemFound)
		require.Contains(t, report["queue-work bad"], "1 run is blocked by a bug")
		require.Contains(t, report["queues note"], "may not list all collections")
		require.Contains(t, report, "majority ok")
		require.NotContains(t, report, "database bad")
		m := user.startMonitor(t)
		m.requireStatus(http.StatusOK, "?queue=-&page=execution&id=panic", nil)
		_, page := m.request("", nil)
		require.Contains(t, page, "blocked")
		require.Contains(t, page, partialListingProblem)
	}
	user := s.userOf(t, s.role.Executions, []string{"flow_checkpoints"})
	require.Contains(t, user.doctorReport(t, "", exitProblemFound)["queue-database bad"], "may not read")
}

func TestLongWaitAndHoldersAreNamed(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.backlog(t)
	note := s.doctorReport(t, "", exitProblemFound)["queue-limits bad"]
	require.Regexp(t, "runs with the key acme have waited 1h.* for the limit imports: run", note)
	require.Regexp(t, `HOLDS A SLOT\n  acme +a1\n  bolt +b1\n`, s.paste(t, note).out)
	s.requireRun(t, "limits imports -json", exitOK, `"slots":[{"run":"a1","key":"acme"},{"run":"b1","key":"bolt"}]`)
}

func TestDoctorReportsThatItCannotFindTheQueues(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server")
	cluster := mongotest.Start(t, mongotest.Options{})
	client := cluster.Client()
	s := &fixture{uri: cluster.URI(), client: client, db: client.Database("shop")}
	require.NoError(t, s.db.CreateCollection(t.Context(), "flow_executions"))
	const maxTimeMSExpired = 50
	mongotest.FailCommand(t, client, mongotest.FailPoint{Commands: []string{"find"}, ErrorCode: maxTimeMSExpired, AppName: driverAppName})

	s.requireRun(t, "doctor", exitProblemFound, "BAD")
}
