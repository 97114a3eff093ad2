package main

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/imitate"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// doctorLevels runs doctor and returns the level of each check's last finding.
func (s *fixture) doctorLevels(t *testing.T) map[any]any {
	t.Helper()
	levels := map[any]any{}
	for _, f := range s.run(t, "doctor", "-json").jsonLines(t) {
		levels[f["check"]] = f["level"]
	}
	return levels
}

func TestDoctorOnMongoDB9(t *testing.T) {
	t.Parallel()
	server := mongotest.ReplicaSet(t)
	s := newFixture(t, server)
	s.setUpStore(t, mongostore.Config{})
	s.setUpOutbox(t)
	s.uri = imitate.MongoDB9(t, server.Addr(t))
	r := s.run(t, "doctor")
	require.Equal(t, exitOK, r.code, r.out)
}

func TestDoctorFailsOnAServerWithoutPipelineUpdates(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	s := newFixture(t, server)
	s.setUpStore(t, mongostore.Config{})
	s.uri = imitate.NoPipelineUpdates(t, server.Addr(t))
	s.requireFinding(t, "pipelines", severityBad, "refuses updates with an aggregation pipeline", "docs/servers.md#tested-versions")
}

func TestSetupWarnsOfAServerWithoutPipelineUpdates(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "creates many indexes")
	server := mongotest.Standalone(t)
	s := newFixture(t, server)
	s.uri = imitate.NoPipelineUpdates(t, server.Addr(t))
	r := s.run(t, "setup", "-yes")
	require.Equal(t, exitOK, r.code, r.err)
	require.Contains(t, r.err, "refuses updates with an aggregation pipeline")
}

// startServerWithoutPartialIndexes returns the URI of a proxy that rejects partial indexes. The manuals of Azure Cosmos DB (request units)
// and Firestore describe that limit, but not the error code.
func startServerWithoutPartialIndexes(t *testing.T, addr string) string {
	t.Helper()
	const cannotCreateIndex = 67
	p := proxy.New(t, addr)
	p.OnRequest(func(m *proxy.Message) proxy.Action {
		indexes, _ := m.Request.Lookup("indexes").ArrayOK()
		specs, _ := indexes.Values()
		for _, spec := range specs {
			if !spec.Document().Lookup("partialFilterExpression").IsZero() {
				return proxy.Reject(cannotCreateIndex)
			}
		}
		return proxy.Pass
	})
	return p.URI()
}

func TestDoctorAfterSetupHasFailedOnAServerWithoutPartialIndexes(t *testing.T) {
	t.Parallel()
	server := mongotest.ReplicaSet(t)
	for name, c := range map[string]struct {
		setup []string
		check string
	}{
		"store":  {[]string{"setup", "-yes"}, "setup"},
		"queue":  {[]string{"setup", "-flow", "-yes"}, "queue-setup"},
		"outbox": {[]string{"setup", "-outbox", "-yes"}, "outbox-setup"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newFixture(t, server)
			s.uri = startServerWithoutPartialIndexes(t, server.Addr(t))
			r := s.run(t, c.setup...)
			require.Equal(t, exitServerError, r.code, r.err)
			s.requireFinding(t, c.check, severityBad, "or it has failed", "partial indexes; see docs/servers.md#tested-versions")
		})
	}
}

func TestDoctorDoesNotTakeAnEmptyStoreForAQueueWithAFailedSetup(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.Standalone(t))
	s.setUpStore(t, mongostore.Config{Prefix: "flow_"})
	s.requireFinding(t, "database", severityBad, "executions does not exist", "-prefix flow_")
}

func TestAtlasErrorsAreExplained(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	server := mongotest.Standalone(t)
	s := newFixture(t, server)
	s.setUpStore(t, mongostore.Config{})
	for _, c := range []struct {
		message, command, check string
		level                   severity
		fix                     string
	}{
		{imitate.BadAuth, "saslStart", "server", severityBad, "authSource"},
		{imitate.OverQuota, "aggregate", "work", severityBad, "docs/servers.md#atlas"},
		{imitate.NotAllowed, "aggregate", "work", severityBad, "read role"},
	} {
		s.uri = imitate.Atlas(t, server.Addr(t), c.message, c.command)
		isLogin, message := c.message == imitate.BadAuth, strings.TrimSuffix(c.message, ".")
		if isLogin {
			s.uri = strings.Replace(s.uri, "://", "://ann:wr0ng@", 1)
		}
		r := s.run(t, "stats")
		require.Equal(t, exitServerError, r.code)
		require.Contains(t, r.err, message)
		require.Equal(t, isLogin, strings.Contains(r.err, "login"), r.err)
		s.requireFinding(t, c.check, c.level, message, c.fix)
	}
}

// Each subtest makes one server command time out. The timeout must not be mistaken for an empty result.
func TestTimeoutIsNotTreatedAsEmptyResult(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true})
	client := cluster.Client()
	s := &fixture{uri: cluster.URI(), client: client, db: client.Database("shop")}
	commit(t, s.setUpStore(t, mongostore.Config{}), order{Header: mongostore.Header{ID: "o-1"}}, changesEmittingTo("mailer"))
	s.setUpOutbox(t)
	timingOut := func(name, command string, test func(t *testing.T)) {
		t.Run(name, func(t *testing.T) {
			const maxTimeMSExpired = 50
			mongotest.FailCommand(t, client, mongotest.FailPoint{Commands: []string{command}, ErrorCode: maxTimeMSExpired, AppName: driverAppName})
			test(t)
		})
	}
	timingOut("of the indexes", "listIndexes", func(t *testing.T) {
		require.Equal(t, exitServerError, s.run(t, "stats", "-prefix", "absent_").code)
	})
	timingOut("of the settings", "find", func(t *testing.T) {
		require.Equal(t, exitServerError, s.run(t, "stats").code, "other commands would write with default settings")
	})
	timingOut("of doctor's settings", "find", func(t *testing.T) {
		require.Equal(t, "bad", s.doctorLevels(t)["settings"])
	})
	timingOut("of doctor's collections", "listCollections", func(t *testing.T) {
		levels := s.doctorLevels(t)
		require.Equal(t, "bad", levels["database"])
		for _, check := range []string{"setup", "outbox-setup", "outbox-work"} {
			require.NotEqual(t, "ok", levels[check], check)
		}
	})
	t.Run("of doctor's topology", func(t *testing.T) {
		x := &checkup{app: &app{client: client}, database: s.db}
		x.selectStore(false)
		require.NoError(t, checkDatabaseHasStore(t.Context(), x))
		ctx, expire := mongotest.ManualDeadline(t)
		expire()
		require.ErrorIs(t, checkOutboxSetup(ctx, x), context.DeadlineExceeded)
		require.Empty(t, x.findings, "a timeout must not be reported as a standalone server")
	})
}

func TestHighLatencyServer(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for a slow server")
	server := mongotest.ReplicaSet(t)
	s := newFixture(t, server)
	store := s.setUpStore(t, mongostore.Config{})
	s.setUpOutbox(t)
	commitAndClaim(t, store, func(l *mongostore.Lease) error { return store.Bury(t.Context(), l.Outbox[0], errors.New("no")) })
	require.NoError(t, store.Close(t.Context()))
	notifications := func() int64 {
		n, err := s.coll("bell").CountDocuments(t.Context(), bson.D{})
		require.NoError(t, err)
		return n
	}
	before := notifications()
	s.uri = imitate.Distant(t, server.Addr(t))
	r := s.run(t, "requeue", "-all", "-yes")
	require.Equal(t, exitOK, r.code, r.err)
	require.Greater(t, notifications(), before, "relays are notified before the command exits")
	r = s.run(t, "doctor")
	require.Equal(t, exitOK, r.code, r.out)
}
