package main

import (
	"errors"
	"strings"
	"testing"
	"unicode"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestUnavailableServerIsReportedWithoutCredentials(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	addr := startClosingServer(t)
	s.uri = "mongodb://ann:s3cr3t@" + addr + "/?serverSelectionTimeoutMS=300"
	for _, args := range []string{"stats", "list -json", "stuck -outbox", "purge -older 1d -yes"} {
		r := s.run(t, strings.Fields(args)...)
		require.Equal(t, exitServerError, r.code)
		require.Empty(t, r.out)
		require.Contains(t, r.err, addr)
		require.Equal(t, 1, strings.Count(r.err, "\n"))
		require.Contains(t, r.err, "start the server, or check the network and the address")
		require.NotContains(t, r.err, "s3cr3t")
		require.NotContains(t, r.err, "ann")
	}
}

func TestMissingPrivilegesAreReported(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server")
	node := mongotest.Start(t, mongotest.Options{Args: []string{"--auth"}}).Node(0)
	first := node.Client() // unauthenticated: the localhost exception allows creating the first user
	command := func(db string, keys ...any) {
		var c bson.D
		for i := 0; i < len(keys); i += 2 {
			c = append(c, bson.E{Key: keys[i].(string), Value: keys[i+1]})
		}
		require.NoError(t, first.Database(db).RunCommand(t.Context(), c).Err())
	}
	command("admin", "createUser", "root", "pwd", "s3cr3t", "roles", bson.A{"root"})
	connectAs := func(user, password string) *fixture {
		uri := strings.Replace(node.URI(), "mongodb://", "mongodb://"+user+":"+password+"@", 1) + "&authSource=admin"
		client := mongotest.Connect(t, uri)
		return &fixture{uri: uri, client: client, db: client.Database("shop")}
	}
	root := connectAs("root", "s3cr3t")
	first = root.client
	store := root.setUpStore(t, mongostore.Config{})
	commit(t, store, order{Header: mongostore.Header{ID: "o-1", Status: "DONE"}}, mongostore.Changes{})
	require.Equal(t, exitOK, root.run(t, "doctor").code)
	privilegeOn := func(collection string, actions ...string) bson.D {
		return bson.D{{Key: "resource", Value: bson.D{{Key: "db", Value: "shop"}, {Key: "collection", Value: collection}}}, {Key: "actions", Value: actions}}
	}
	command("admin", "createRole", "half", "privileges", bson.A{privilegeOn("executions", "find", "insert", "update"), privilegeOn("counters", "find")}, "roles", bson.A{})
	for user, role := range map[string]any{"reader": bson.D{{Key: "role", Value: "read"}, {Key: "db", Value: "shop"}}, "half": "half", "nobody": bson.D{{Key: "role", Value: "read"}, {Key: "db", Value: "other"}}} {
		command("admin", "createUser", user, "pwd", "s3cr3t", "roles", bson.A{role})
	}

	const privileges = "privileges in docs/privileges.md#privileges"
	connectAs("reader", "s3cr3t").requireFinding(t, "rights", severityNote, "this user is read-only", privileges)
	connectAs("half", "s3cr3t").requireFinding(t, "rights", severityBad,
		"this user lacks remove on executions, insert on counters", privileges)
	connectAs("nobody", "s3cr3t").requireFinding(t, "rights", severityBad, "this user lacks find on executions", privileges)
	connectAs("root", "wr0ng").requireFinding(t, "server", severityBad, "login failed", "authSource")
	for _, c := range []struct{ user, args, want string }{
		{"nobody", "list", "the user lacks the privilege to run find in database shop"},
		{"reader", "purge -older 0s -yes", "the user lacks the privilege to run delete in database shop"},
	} {
		r := connectAs(c.user, "s3cr3t").run(t, strings.Fields(c.args)...)
		require.Equal(t, exitServerError, r.code)
		require.Contains(t, r.err, c.want)
		require.NotContains(t, r.err, "s3cr3t")
	}
}

func TestMissingCollectionSuggestsPrefix(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.Standalone(t))
	require.NoError(t, s.db.CreateCollection(t.Context(), "harel_executions"))
	for _, args := range []string{"stats", "requeue -all -yes", "show x"} {
		r := s.run(t, strings.Fields(args)...)
		require.Equal(t, exitNotFound, r.code)
		require.Contains(t, r.err, "collection "+s.db.Name()+".executions does not exist: try -db "+s.db.Name()+" -prefix harel_")
	}
	r := s.run(t, "stats", "-prefix", "harel_")
	require.Equal(t, exitOK, r.code)
	require.Contains(t, r.err, "indexes, so queries will be slow: run `mongostore setup -prefix harel_`")
}

func TestDatabaseIsRequired(t *testing.T) {
	t.Parallel()
	s := &fixture{uri: mongotest.Standalone(t).URI()}
	for _, line := range []string{"stats", "doctor", "stats -outbox", "stats -flow", "purge -older 1d", "setup"} {
		s.requireRun(t, line, exitUsage, "no database: set MONGOSTORE_DB or -db", "harel")
	}
}

func TestWrongDatabaseSuggestsDatabase(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	server := mongotest.Start(t, mongotest.Options{})
	client := server.Client()
	s := &fixture{uri: server.URI(), client: client, db: client.Database("shop")}
	s.setUpStore(t, mongostore.Config{})
	s.db = client.Database("shpo")
	for _, command := range []string{"doctor", "stats"} {
		r := s.run(t, command)
		output := strings.Join(strings.Fields(r.out+r.err), " ")
		require.Contains(t, output, "collection shpo.executions does not exist")
		require.Contains(t, output, "try -db shop")
	}
}

func TestDamagedDocumentIsReported(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	store := s.setUpStore(t, mongostore.Config{})
	commit(t, store, order{Header: mongostore.Header{ID: "good"}}, changesEmittingTo("mailer"))
	commit(t, store, order{Header: mongostore.Header{ID: "hurt"}}, changesEmittingTo("mailer"))
	_, err := s.coll("executions").UpdateByID(t.Context(), "hurt", bson.D{{Key: "$set", Value: bson.D{{Key: "version", Value: "five"}, {Key: "trace", Value: 1}}}})
	require.NoError(t, err)
	r := s.run(t, "list")
	require.Equal(t, exitOK, r.code, "a damaged document must not fail the listing")
	require.Contains(t, r.out, "good")
	require.Contains(t, r.out, "(damaged)")
	const hint = "see docs/runbook.md#a-document-is-damaged"
	require.Contains(t, r.err, hint)
	for _, command := range []string{"show", "trace"} {
		r = s.run(t, command, "hurt")
		require.Equal(t, exitProblemFound, r.code)
		require.Equal(t, 1, strings.Count(r.err, "\n"))
		require.Contains(t, r.err, hint)
	}
	r = s.run(t, "show", "-json", "hurt")
	require.Equal(t, exitProblemFound, r.code)
	require.Contains(t, r.jsonLines(t)[0]["damage"], "version")
}

// An undecodable dead letter is not requeued, and the exit code reports the incomplete requeue.
func TestRequeueReportsMalformedDeadLetter(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.Standalone(t))
	store := s.setUpStore(t, mongostore.Config{})
	commit(t, store, order{Header: mongostore.Header{ID: "o"}}, changesEmittingTo("mailer"))
	leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{})
	require.NoError(t, err)
	require.NoError(t, store.Bury(t.Context(), leases[0].Outbox[0], errors.New("refused")))
	broken := bson.D{{Key: "kind", Value: "outbox"}, {Key: "entry", Value: 5}, {Key: "cause", Value: "?"}, {Key: "at", Value: 1.0}}
	_, err = s.coll("executions").UpdateByID(t.Context(), "o", bson.D{{Key: "$push", Value: bson.D{{Key: "dead", Value: broken}}}})
	require.NoError(t, err)
	r := s.run(t, "requeue", "-all", "-yes")
	require.Equal(t, exitProblemFound, r.code)
	require.Contains(t, r.out, "requeue: 1 of 2 dead letters")
	require.Contains(t, r.err, "1 dead letter was not requeued (malformed")
	require.Contains(t, s.run(t, "stats", "-json").out, `"dead":1`)
}

// Stored text with terminal, table and shell metacharacters is escaped, and a huge document is truncated.
func TestStoredTextIsEscaped(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores a document of 15 MiB")
	const odd = "a\tb\n<script>alert('1')</script> \"q\" \x1b]0;title\a\x1b[2J\u009b31m\u202e"
	s := newFixture(t, mongotest.ReplicaSet(t))
	s.terminalColumns = 80
	store := s.setUpStore(t, mongostore.Config{})
	ch := changesEmittingTo(odd)
	ch.Trace = bson.D{{Key: odd, Value: odd}, {Key: "deep", Value: bson.D{{Key: odd, Value: odd}}}}
	note := odd + strings.Repeat("x", 15<<20)
	full := order{mongostore.Header{ID: odd, Status: odd, DefinitionID: odd, ActivePath: odd, ParentID: odd, Outcome: odd}, note}
	commit(t, store, full, ch)
	leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{})
	require.NoError(t, err)
	require.NoError(t, store.Bury(t.Context(), leases[0].Outbox[0], errors.New(odd)))
	events := s.setUpOutbox(t)
	publish(t, events, odd, odd)
	for _, args := range [][]string{
		{"doctor"}, {"list"}, {"show", odd}, {"trace", odd}, {"dead"}, {"dead", "-causes"}, {"requeue", "-cause", odd}, {"requeue", "-cause", `a\tb\n<script>...`}, {"stuck"},
		{"list", "-outbox"}, {"show", "-outbox", odd}, {"bury", "-outbox", "mailer:" + odd}, {"show", odd + "x"},
	} {
		for _, asked := range [][]string{args, append([]string{"-json"}, args...)} {
			r := s.run(t, asked...)
			require.Contains(t, []int{exitOK, exitProblemFound, exitDryRun, exitNotFound}, r.code, "%q: %s", asked, r.err)
			require.Less(t, len(r.err), 5000)
			if len(asked) == len(args) {
				require.Less(t, len(r.out), 10_000, "%q", asked)
			} else {
				r.jsonLines(t)
			}
			harmful := strings.IndexFunc(strings.ReplaceAll(r.out+r.err, "\r\x1b[K", ""), func(c rune) bool { return c != '\n' && !unicode.IsPrint(c) })
			require.Negative(t, harmful, "%q", asked)
		}
	}
	shown := s.run(t, "show", "-json", odd).jsonLines(t)[0]
	require.Equal(t, full.Note, shown["state"].(map[string]any)["note"], "-json must not truncate")
}
