package main

import (
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/imitate"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// requireFinding checks that doctor reports the given problem and fix, in both text and JSON output.
func (s *fixture) requireFinding(t *testing.T, check string, l severity, problem, fix string) {
	t.Helper()
	code := map[severity]int{severityBad: exitProblemFound, severityNote: exitOK}[l]
	asJSON := s.run(t, "doctor", "-json")
	require.Equal(t, code, asJSON.code, asJSON.out)
	found := false
	for _, f := range asJSON.jsonLines(t) {
		if f["check"] == check && f["level"] == string(l) && strings.Contains(f["what"].(string), problem) {
			found = true
			require.Contains(t, f["do"], fix)
		} else if l == severityNote {
			require.NotEqual(t, string(severityBad), f["level"], "%v", f)
		}
	}
	require.True(t, found, "no %s of %s with %q: %s", l, check, problem, asJSON.out)

	if check == "majority" {
		return // skip the run with text output, because this check takes seconds to time out
	}
	asText := s.run(t, "doctor")
	require.Equal(t, code, asText.code)
	require.Contains(t, strings.Join(strings.Fields(asText.out), " "), problem)
	for l := range strings.Lines(asText.out) {
		if !strings.Contains(l, s.db.Name()) { // test database names are too long to wrap
			require.LessOrEqual(t, len([]rune(l)), 81, l)
		}
	}
}

func (s *fixture) coll(name string) *mongo.Collection { return s.db.Collection(name) }

// commitAndClaim commits an execution with one pending event, claims it and passes the lease to handle.
func commitAndClaim(t *testing.T, store *mongostore.Store, handle func(*mongostore.Lease) error) {
	t.Helper()
	commit(t, store, order{Header: mongostore.Header{ID: "o-1"}}, changesEmittingTo("mailer"))
	leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{})
	require.NoError(t, err)
	require.Len(t, leases, 1)
	require.NoError(t, handle(leases[0]))
}

// freezeClocksApart freezes the command's clock, ahead of the time that the standalone server reports.
func (s *fixture) freezeClocksApart(t *testing.T, ahead time.Duration) {
	t.Helper()
	s.freezeClock()
	s.uri = imitate.FrozenClock(t, mongotest.Standalone(t).Addr(t), s.now().Add(-ahead))
}

func TestDoctorReportsProblems(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	drop := func(t *testing.T, coll *mongo.Collection, index string) {
		require.NoError(t, coll.Indexes().DropOne(t.Context(), index))
	}
	for name, c := range map[string]struct {
		sabotage        func(t *testing.T, s *fixture, store *mongostore.Store)
		check           string
		level           severity
		problem, fix    string
		onlyReplicaSets bool
	}{
		"Setup was never called": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			require.NoError(t, s.coll("executions").Indexes().DropAll(t.Context()))
		}, "setup", severityBad, "Setup was never called", "`mongostore setup -yes`", false},
		"an index is missing": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			drop(t, s.coll("executions"), "due_at_partial")
		}, "setup", severityBad, "is missing index due_at_partial", "`mongostore setup -yes`", false},
		"an index has different keys": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			drop(t, s.coll("executions"), "status_id")
			_, err := s.coll("executions").Indexes().CreateOne(t.Context(), mongo.IndexModel{Keys: bson.D{{Key: "status", Value: 1}}, Options: options.Index().SetName("status_id")})
			require.NoError(t, err)
		}, "setup", severityBad, "the index executions.status_id has the keys", `db.getCollection("executions").dropIndex("status_id")`, false},
		"ids are compared by a collation": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			require.NoError(t, s.coll("counters").Drop(t.Context()))
			require.NoError(t, s.db.CreateCollection(t.Context(), "counters", options.CreateCollection().SetCollation(&options.Collation{Locale: "en", Strength: 1})))
		}, "setup", severityBad, "counters has a collation", "without a collation", false},
		"the notification collection is missing": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			require.NoError(t, s.coll("bell").Drop(t.Context()))
		}, "setup", severityNote, "cannot notify each other", "`mongostore setup -yes`", false},
		"the notification collection is not capped": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			require.NoError(t, s.coll("bell").Drop(t.Context()))
			require.NoError(t, s.db.CreateCollection(t.Context(), "bell"))
		}, "setup", severityNote, "bell is not capped", "`mongostore setup -yes`", false},
		"the clock of this machine is behind": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			s.freezeClocksApart(t, -20*time.Second)
		}, "clocks", severityBad, "clock is 20s behind the server's", "NTP", false},
		"the clock of this machine is ahead": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			s.freezeClocksApart(t, 20*time.Second)
		}, "clocks", severityBad, "20s ahead of the server's", "NTP", false},
		"the clocks of processes are apart": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			now := time.Now()
			for _, ahead := range []time.Duration{0, 30 * time.Second, 0} {
				_, err := s.coll("bell").InsertOne(t.Context(), bson.D{{Key: "_id", Value: bson.NewObjectIDFromTimestamp(now.Add(ahead))}})
				require.NoError(t, err)
			}
		}, "process-clocks", severityBad, "the clocks of two processes were 30s apart", "NTP", false},
		"the settings have changed": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			s.setUpStore(t, mongostore.Config{TraceMax: 5})
			s.setUpStore(t, mongostore.Config{TraceMax: 5})
		}, "settings", severityNote, "trace_max changed from 200 to 5", "all processes use the new Config", false},
		"processes have different settings": {func(t *testing.T, s *fixture, store *mongostore.Store) {
			s.setUpStore(t, mongostore.Config{TraceMax: 5})
			require.NoError(t, store.Setup(t.Context()))
		}, "settings", severityBad, "conflicting settings: trace_max changed from 5 to 200", "the same Config", false},
		"commits can be lost": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			s.setUpStore(t, mongostore.Config{WriteConcern: writeconcern.W1()})
		}, "settings", severityNote, "weaker than majority", "set Config.WriteConcern to nil", true},
		"no relay sees a timer": {func(t *testing.T, s *fixture, store *mongostore.Store) {
			other := s.setUpStore(t, mongostore.Config{RelayKinds: mongostore.KindOutbox})
			commit(t, other, order{Header: mongostore.Header{ID: "o-1"}}, mongostore.Changes{Timers: []mongostore.TimerOp{{Path: "wait", FireAt: time.Now().Add(-time.Hour)}}})
			require.NoError(t, store.Setup(t.Context()))
		}, "forgotten", severityBad, "no relay will deliver the timers of o-1", "`mongostore repair -all -yes`", false},
		"no relay is running": {func(t *testing.T, s *fixture, store *mongostore.Store) {
			commit(t, store, order{Header: mongostore.Header{ID: "o-1"}}, changesEmittingTo("mailer"))
			s.freezeClocksApart(t, 0)
			_, err := s.coll("executions").UpdateByID(t.Context(), "o-1", bson.M{"$set": bson.M{"due_at": float64(s.now().Unix() - 600)}})
			require.NoError(t, err)
		}, "work", severityBad, "work has been due for 10m and is not being processed", "Relay.Run", false},
		"an entry was dead-lettered": {func(t *testing.T, _ *fixture, store *mongostore.Store) {
			commitAndClaim(t, store, func(l *mongostore.Lease) error { return store.Bury(t.Context(), l.Outbox[0], errors.New("no")) })
		}, "work", severityBad, "1 dead letter needs attention", "`mongostore requeue -cause TEXT -yes`", false},
		"a collection is under another name": {func(t *testing.T, s *fixture, _ *mongostore.Store) {
			require.NoError(t, s.coll("executions").Drop(t.Context()))
			require.NoError(t, s.db.CreateCollection(t.Context(), "harel_executions"))
		}, "database", severityBad, "executions does not exist", "-prefix harel_", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := mongotest.Standalone
			if c.onlyReplicaSets {
				server = mongotest.ReplicaSet
			}
			s := newFixture(t, server(t))
			store := s.setUpStore(t, mongostore.Config{})
			require.Equal(t, exitOK, s.run(t, "doctor").code, "doctor must pass before the sabotage")
			c.sabotage(t, s, store)
			s.requireFinding(t, c.check, c.level, c.problem, c.fix)
		})
	}
}

func TestDoctorChecksOutbox(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.ReplicaSet(t))
	store := s.setUpOutbox(t)
	require.Equal(t, exitOK, s.run(t, "doctor").code)
	publish(t, store, "", "e-1")
	ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}})
	require.NoError(t, err)
	require.NoError(t, store.Bury(t.Context(), ds[0], nil))
	s.requireFinding(t, "outbox-work", severityBad, "1 dead letter needs attention", "mongostore dead -causes -outbox")
	require.NoError(t, s.coll("outbox_deliveries").Indexes().DropOne(t.Context(), "claim"))
	s.requireFinding(t, "outbox-setup", severityBad, "is missing index claim", "`mongostore setup -outbox -yes`")

	standalone := newFixture(t, mongotest.Standalone(t))
	require.NoError(t, standalone.db.CreateCollection(t.Context(), "outbox_deliveries"))
	standalone.requireFinding(t, "outbox-setup", severityBad, "requires a replica set", "one member is enough")
}

// Doctor reports unacknowledged writes first, and the missing primary after the secondary is killed.
func TestDoctorOnAReplicaSetWithoutMajority(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for elections")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 2})
	client := cluster.Client()
	s := &fixture{uri: cluster.URI(), client: client, db: client.Database("shop")}
	s.setUpStore(t, mongostore.Config{})
	primary := cluster.Primary()
	unblock := mongotest.FailCommand(t, primary.Client(), mongotest.FailPoint{Commands: []string{"update"}, Block: 2 * probeTimeout, AppName: driverAppName})
	s.requireFinding(t, "majority", severityBad, "a majority of the replica set did not acknowledge a write", "start the unreachable members")
	unblock()
	for _, n := range cluster.Nodes() {
		if n != primary {
			n.Kill()
		}
	}
	admin := primary.Client().Database("admin")
	require.Eventually(t, func() bool {
		reply, _ := admin.RunCommand(t.Context(), bson.D{{Key: "hello", Value: 1}}).Raw()
		writable, answered := reply.Lookup("isWritablePrimary").BooleanOK()
		return answered && !writable
	}, mongotest.Timeout, 100*time.Millisecond)
	s.uri += "&serverSelectionTimeoutMS=4000"
	s.requireFinding(t, "server", severityBad, "has no primary", "a majority must be running")
}

// startRewritingProxy starts a proxy for addr that replaces old with replacement in the server's replies.
func startRewritingProxy(t *testing.T, addr, old, replacement string) (uri string) {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(func() { cancel(); _ = listener.Close() })
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", addr)
			if err != nil {
				_ = client.Close()
				continue
			}
			end := func() { _, _ = client.Close(), server.Close() }
			context.AfterFunc(ctx, end)
			go func() { defer end(); _, _ = io.Copy(server, client) }()
			go func() { defer end(); copyReplacing(client, server, old, replacement) }()
		}
	}()
	return "mongodb://" + listener.Addr().String() + "/?directConnection=true"
}

func copyReplacing(to io.Writer, from io.Reader, old, replacement string) {
	buf := make([]byte, 1<<16)
	for {
		n, err := from.Read(buf)
		if _, writeErr := io.WriteString(to, strings.ReplaceAll(string(buf[:n]), old, replacement)); writeErr != nil || err != nil {
			return
		}
	}
}

func TestDoctorReportsUnsupportedVersion(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	server := mongotest.Standalone(t)
	s := newFixture(t, server)
	s.setUpStore(t, mongostore.Config{})
	info, err := s.client.Database("admin").RunCommand(t.Context(), bson.D{{Key: "buildInfo", Value: 1}}).Raw()
	require.NoError(t, err)
	version := info.Lookup("version").StringValue()
	s.uri = startRewritingProxy(t, server.Addr(t), version, "5"+version[1:])
	s.requireFinding(t, "version", severityBad, "the server runs MongoDB 5", "upgrade to 6.0")
	s.requireFinding(t, "version", severityBad, "need $sortArray", "upgrade to 6.0")
}

// startClosingServer starts a TCP server that closes every connection immediately.
func startClosingServer(t *testing.T) (addr string) {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			_ = conn.Close()
		}
	}()
	return listener.Addr().String()
}

func TestDoctorReportsUnavailableServer(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	s.uri = "mongodb://ann:s3cr3t@" + startClosingServer(t) + "/?serverSelectionTimeoutMS=300"
	s.requireFinding(t, "server", severityBad, "no server is available", "start the server")
}

func TestDoctorPrintsNoConnectionString(t *testing.T) {
	t.Parallel()
	s := &fixture{uri: mongotest.Standalone(t).URI()}
	for _, format := range []string{"", " -json"} {
		r := s.requireRun(t, "doctor -db mongodb://bob:secret@db.example/shop"+format, exitProblemFound, "mongodb://...")
		require.NotContains(t, r.out+r.err, "secret")
	}
}

func TestDoctorNotesAPrefixWithoutAStore(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.ReplicaSet(t))
	s.setUpStore(t, mongostore.Config{})
	s.setUpOutbox(t)
	s.requireRun(t, "doctor -prefix typo_", exitOK, "note  database: ", "typo_executions")
	s.requireRun(t, "doctor -outbox-prefix typo_", exitOK, "note  database: ", "typo_deliveries")
	require.NotContains(t, s.requireRun(t, "doctor", exitOK).out, "database: ")
}
