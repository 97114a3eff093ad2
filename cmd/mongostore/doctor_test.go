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
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// requireFinding: doctor says this of a check, in text and in JSON, and what to do about it.
func (s *site) requireFinding(t *testing.T, check string, l level, what, do string) {
	t.Helper()
	code := map[level]int{isWrong: exitWrong, isMinor: exitDone}[l]
	asJSON := s.run(t, "doctor", "-json")
	require.Equal(t, code, asJSON.code, asJSON.out)
	found := false
	for _, f := range asJSON.lines(t) {
		if f["check"] == check && f["level"] == string(l) && strings.Contains(f["what"].(string), what) {
			found = true
			require.Contains(t, f["do"], do)
		} else if l == isMinor {
			require.NotEqual(t, string(isWrong), f["level"], "%v", f)
		}
	}
	require.True(t, found, "no %s of %s with %q: %s", l, check, what, asJSON.out)

	if check == "majority" {
		return // it waits for some seconds
	}
	asText := s.run(t, "doctor")
	require.Equal(t, code, asText.code)
	require.Contains(t, strings.Join(strings.Fields(asText.out), " "), what)
	for l := range strings.Lines(asText.out) {
		if !strings.Contains(l, s.db.Name()) { // whose name is a test's, and long
			require.LessOrEqual(t, len([]rune(l)), 81, l)
		}
	}
}

func (s *site) coll(name string) *mongo.Collection { return s.db.Collection(name) }

// failed commits an execution that owes an event, and claims it for a verdict.
func failed(t *testing.T, store *mongostore.Store, verdict func(*mongostore.Lease) error) {
	t.Helper()
	commit(t, store, order{Header: mongostore.Header{ID: "o-1"}}, emits("mailer"))
	leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{})
	require.NoError(t, err)
	require.Len(t, leases, 1)
	require.NoError(t, verdict(leases[0]))
}

func TestDoctorFindsWhatIsBroken(t *testing.T) {
	t.Parallel()
	drop := func(t *testing.T, coll *mongo.Collection, index string) {
		require.NoError(t, coll.Indexes().DropOne(t.Context(), index))
	}
	for name, c := range map[string]struct {
		spoil           func(t *testing.T, s *site, store *mongostore.Store)
		check           string
		level           level
		what, do        string
		onlyReplicaSets bool
	}{
		"Setup was never called": {func(t *testing.T, s *site, _ *mongostore.Store) {
			require.NoError(t, s.coll("executions").Indexes().DropAll(t.Context()))
		}, "setup", isWrong, "Setup was never called", "call Store.Setup", false},
		"an index is missing": {func(t *testing.T, s *site, _ *mongostore.Store) {
			drop(t, s.coll("executions"), "due_at_partial")
		}, "setup", isWrong, "lacks the index due_at_partial", "call Store.Setup", false},
		"an index is another": {func(t *testing.T, s *site, _ *mongostore.Store) {
			drop(t, s.coll("executions"), "status_id")
			_, err := s.coll("executions").Indexes().CreateOne(t.Context(), mongo.IndexModel{Keys: bson.D{{Key: "status", Value: 1}}, Options: options.Index().SetName("status_id")})
			require.NoError(t, err)
		}, "setup", isWrong, "the index executions.status_id has the keys", `db.getCollection("executions").dropIndex("status_id")`, false},
		"ids are compared by a collation": {func(t *testing.T, s *site, _ *mongostore.Store) {
			require.NoError(t, s.coll("counters").Drop(t.Context()))
			require.NoError(t, s.db.CreateCollection(t.Context(), "counters", options.CreateCollection().SetCollation(&options.Collation{Locale: "en", Strength: 1})))
		}, "setup", isWrong, "counters has a collation", "without one", false},
		"the bell is missing": {func(t *testing.T, s *site, _ *mongostore.Store) {
			require.NoError(t, s.coll("bell").Drop(t.Context()))
		}, "setup", isMinor, "cannot wake each other", "call Store.Setup", false},
		"the bell is another collection": {func(t *testing.T, s *site, _ *mongostore.Store) {
			require.NoError(t, s.coll("bell").Drop(t.Context()))
			require.NoError(t, s.db.CreateCollection(t.Context(), "bell"))
		}, "setup", isMinor, "bell is not capped", "drop it", false},
		"the clock of this machine is wrong": {func(_ *testing.T, s *site, _ *mongostore.Store) {
			s.now = func() time.Time { return time.Now().Add(20 * time.Second) }
		}, "clocks", isWrong, "20s ahead of the server's", "NTP", false},
		"the clocks of processes are apart": {func(t *testing.T, s *site, _ *mongostore.Store) {
			for _, ahead := range []time.Duration{0, 30 * time.Second, 0} {
				_, err := s.coll("bell").InsertOne(t.Context(), bson.D{{Key: "_id", Value: bson.NewObjectIDFromTimestamp(time.Now().Add(ahead))}})
				require.NoError(t, err)
			}
		}, "process-clocks", isWrong, "the clocks of two processes were 30s apart", "NTP", false},
		"the settings have changed": {func(t *testing.T, s *site, _ *mongostore.Store) {
			s.executions(t, mongostore.Config{TraceMax: 5})
			s.executions(t, mongostore.Config{TraceMax: 5})
		}, "settings", isMinor, "trace_max is 5 and was 200", "all of them have the new one", false},
		"processes have different settings": {func(t *testing.T, s *site, store *mongostore.Store) {
			s.executions(t, mongostore.Config{TraceMax: 5})
			require.NoError(t, store.Setup(t.Context()))
		}, "settings", isWrong, "by turns: trace_max is 200 and was 5", "the same Config", false},
		"commits can be lost": {func(t *testing.T, s *site, _ *mongostore.Store) {
			s.executions(t, mongostore.Config{WriteConcern: writeconcern.W1()})
		}, "settings", isMinor, "weaker than majority", "leave Config.WriteConcern nil", true},
		"no relay sees a timer": {func(t *testing.T, s *site, store *mongostore.Store) {
			other := s.executions(t, mongostore.Config{RelayKinds: mongostore.KindOutbox})
			commit(t, other, order{Header: mongostore.Header{ID: "o-1"}}, mongostore.Changes{Timers: []mongostore.TimerOp{{Path: "wait", FireAt: time.Now().Add(-time.Hour)}}})
			require.NoError(t, store.Setup(t.Context()))
		}, "forgotten", isWrong, "no relay will see the timers of o-1", "Store.Adopt", false},
		"nobody does the work": {func(t *testing.T, s *site, store *mongostore.Store) {
			commit(t, store, order{Header: mongostore.Header{ID: "o-1"}}, emits("mailer"))
			_, err := s.coll("executions").UpdateOne(t.Context(), bson.D{{Key: "_id", Value: "o-1"}}, bson.D{{Key: "$inc", Value: bson.D{{Key: "due_at", Value: -600}}}})
			require.NoError(t, err)
		}, "work", isWrong, "work has been due for 10m, and nobody does it", "Relay.Run", false},
		"something was given up": {func(t *testing.T, _ *site, store *mongostore.Store) {
			failed(t, store, func(l *mongostore.Lease) error { return store.Bury(t.Context(), l.Outbox[0], errors.New("no")) })
		}, "work", isWrong, "1 dead letter waits", "`mongostore requeue -cause TEXT -yes`", false},
		"a collection is under another name": {func(t *testing.T, s *site, _ *mongostore.Store) {
			require.NoError(t, s.coll("executions").Drop(t.Context()))
			require.NoError(t, s.db.CreateCollection(t.Context(), "harel_executions"))
		}, "database", isWrong, "there is no collection", "-prefix harel_", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := mongotest.Standalone
			if c.onlyReplicaSets {
				server = mongotest.ReplicaSet
			}
			s := newSite(t, server(t))
			store := s.executions(t, mongostore.Config{})
			require.Equal(t, exitDone, s.run(t, "doctor").code, "all is well at first")
			c.spoil(t, s, store)
			s.requireFinding(t, c.check, c.level, c.what, c.do)
		})
	}
}

func TestDoctorLooksAtTheOutbox(t *testing.T) {
	t.Parallel()
	s := newSite(t, mongotest.ReplicaSet(t))
	store := s.events(t)
	require.Equal(t, exitDone, s.run(t, "doctor").code)
	publish(t, store, "", "e-1")
	ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}})
	require.NoError(t, err)
	require.NoError(t, store.Bury(t.Context(), ds[0], nil))
	s.requireFinding(t, "outbox-work", isWrong, "1 dead letter waits", "mongostore dead -causes -outbox")
	require.NoError(t, s.coll("outbox_deliveries").Indexes().DropOne(t.Context(), "claim"))
	s.requireFinding(t, "outbox-setup", isWrong, "lacks the index claim", "call Store.Setup")

	alone := newSite(t, mongotest.Standalone(t))
	require.NoError(t, alone.db.CreateCollection(t.Context(), "outbox_deliveries"))
	alone.requireFinding(t, "outbox-setup", isWrong, "needs a replica set", "one member is enough")
}

// TestDoctorOnAReplicaSetWithoutMajority: first its members do not acknowledge writes, then there is no primary.
func TestDoctorOnAReplicaSetWithoutMajority(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for elections")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 2})
	client := cluster.Client()
	s := &site{uri: cluster.URI(), client: client, db: client.Database("shop")}
	s.executions(t, mongostore.Config{})
	primary := cluster.Primary()
	goOn := mongotest.FailCommand(t, primary.Client(), mongotest.FailPoint{Commands: []string{"update"}, Block: 6 * time.Second, AppName: appName})
	s.requireFinding(t, "majority", isWrong, "no majority of the replica set acknowledges a write", "start the members")
	goOn()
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
	s.uri += "&serverSelectionTimeoutMS=1000"
	s.requireFinding(t, "server", isWrong, "has no primary", "more than half of them must run")
}

// relay is a server that answers as another one does, but for one text.
func relay(t *testing.T, addr, old, changed string) (uri string) {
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
			go func() { defer end(); replace(client, server, old, changed) }()
		}
	}()
	return "mongodb://" + listener.Addr().String() + "/?directConnection=true"
}

func replace(to io.Writer, from io.Reader, old, changed string) {
	buf := make([]byte, 1<<16)
	for {
		n, err := from.Read(buf)
		if _, failed := io.WriteString(to, strings.ReplaceAll(string(buf[:n]), old, changed)); failed != nil || err != nil {
			return
		}
	}
}

func TestDoctorOnAServerThatIsTooOld(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	s := newSite(t, server)
	s.executions(t, mongostore.Config{})
	info, err := s.client.Database("admin").RunCommand(t.Context(), bson.D{{Key: "buildInfo", Value: 1}}).Raw()
	require.NoError(t, err)
	version := info.Lookup("version").StringValue()
	s.uri = relay(t, server.Addr(t), version, "5"+version[1:])
	s.requireFinding(t, "version", isWrong, "the server is MongoDB 5", "upgrade it")
}

// refusing is a server that closes each connection.
func refusing(t *testing.T) (addr string) {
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

func TestDoctorWhereNoServerAnswers(t *testing.T) {
	t.Parallel()
	s := newSite(t, mongotest.Standalone(t))
	s.uri = "mongodb://ann:s3cr3t@" + refusing(t) + "/?serverSelectionTimeoutMS=300"
	s.requireFinding(t, "server", isWrong, "no server can be used", "start it")
}
