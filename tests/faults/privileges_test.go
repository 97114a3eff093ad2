package faults_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// authCluster is a single-member replica set that requires authentication.
type authCluster struct {
	cluster *mongotest.Cluster
	admin   *mongo.Client
}

const (
	accessDB = "access"
	password = "s3cr3t-pässword"
)

var (
	privilegeActions = []string{"find", "insert", "update", "remove"}
	storeCollections = []string{"executions", "counters", "outbox_events", "outbox_deliveries", "outbox_keys"}
)

func startAuthCluster(t *testing.T) *authCluster {
	t.Helper()
	key := filepath.Join(t.TempDir(), "key")
	require.NoError(t, os.WriteFile(key, []byte(strings.Repeat("key4", 64)), 0o400))
	g := &authCluster{cluster: mongotest.Start(t, mongotest.Options{ReplicaSet: true, Args: []string{"--keyFile", key}})}
	first := g.cluster.Client() // the localhost exception lets an unauthenticated client create the first user
	require.NoError(t, first.Database("admin").RunCommand(t.Context(), bson.D{
		{Key: "createUser", Value: "root"}, {Key: "pwd", Value: password}, {Key: "roles", Value: bson.A{"root"}},
	}).Err())
	g.admin = g.client(t, "root")
	return g
}

func (g *authCluster) client(t *testing.T, user string) *mongo.Client {
	t.Helper()
	return g.cluster.Client(options.Client().SetAuth(options.Credential{Username: user, Password: password, AuthSource: "admin"}))
}

// userWithout creates a user with all documented privileges except one action on one collection, and returns
// a client for that user.
func (g *authCluster) userWithout(t *testing.T, name, lackedCollection, lackedAction string) *mongo.Client {
	t.Helper()
	privileges := bson.A{}
	for _, coll := range storeCollections {
		granted := slices.DeleteFunc(slices.Clone(privilegeActions), func(a string) bool { return coll == lackedCollection && a == lackedAction })
		privileges = append(privileges, bson.D{{Key: "resource", Value: bson.D{{Key: "db", Value: accessDB}, {Key: "collection", Value: coll}}}, {Key: "actions", Value: granted}})
	}
	g.createUser(t, name, privileges, nil)
	return g.client(t, name)
}

func (g *authCluster) createUser(t *testing.T, name string, privileges, roles any) {
	t.Helper()
	admin := g.admin.Database("admin")
	if privileges != nil {
		require.NoError(t, admin.RunCommand(t.Context(), bson.D{{Key: "createRole", Value: name}, {Key: "privileges", Value: privileges}, {Key: "roles", Value: bson.A{}}}).Err())
		roles = bson.A{name}
	}
	require.NoError(t, admin.RunCommand(t.Context(), bson.D{{Key: "createUser", Value: name}, {Key: "pwd", Value: password}, {Key: "roles", Value: roles}}).Err())
}

// stores holds both stores for one user.
type stores struct {
	executions *mongostore.Store
	events     *outbox.Store
}

func newStores(t *testing.T, client *mongo.Client) stores {
	t.Helper()
	executions, err := mongostore.New(client, mongostore.Config{Database: accessDB})
	require.NoError(t, err)
	events, err := outbox.New(client, outbox.Config{Database: accessDB})
	require.NoError(t, err)
	return stores{executions, events}
}

// methodCase is one method call and the setup it needs.
type methodCase struct {
	name    string
	prepare func(ctx context.Context, t *testing.T, owner stores) any
	call    func(ctx context.Context, s stores, made any) error
}

// TestDocumentedPrivilegesAreSufficientAndNecessary calls every method with all privileges, and with each
// privilege missing in turn.
func TestDocumentedPrivilegesAreSufficientAndNecessary(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	g := startAuthCluster(t)
	owner := newStores(t, g.admin)
	g.createUser(t, "setup", nil, bson.A{bson.D{{Key: "role", Value: "readWrite"}, {Key: "db", Value: accessDB}}})
	setup := newStores(t, g.client(t, "setup"))
	all := newStores(t, g.userWithout(t, "all", "", ""))
	for name, call := range map[string]func(stores) error{
		"executions": func(s stores) error { return s.executions.Setup(t.Context()) }, "outbox": func(s stores) error { return s.events.Setup(t.Context()) },
	} {
		require.True(t, isUnauthorized(call(all)), "Setup of %s must require additional privileges", name)
		require.NoError(t, call(setup))
		require.NoError(t, call(setup))
	}
	lacking := map[string]stores{}
	for _, coll := range storeCollections {
		for _, action := range privilegeActions {
			privilege := coll + "." + action
			lacking[privilege] = newStores(t, g.userWithout(t, privilege, coll, action))
		}
	}
	db := g.admin.Database(accessDB)
	var privilegeSets []string       // privilege sets, in order of first use
	methods := map[string][]string{} // method names by required privilege set
	for _, m := range slices.Concat(executionMethods(), outboxMethods()) {
		var needs []string
		var prepared any
		var before []string
		unchanged := false // the prepared data is still intact
		for _, privilege := range append(slices.Sorted(maps.Keys(lacking)), "") {
			s, lacks := lacking[privilege]
			if lacks && strings.HasPrefix(privilege, "outbox_") != strings.HasPrefix(m.name, "outbox: ") {
				continue // the privilege belongs to the other store
			}
			if !lacks {
				s = all
			}
			if !unchanged {
				clearAll(t, db)
				prepared = m.prepare(t.Context(), t, owner)
				before = dumpDocuments(t, db)
			}
			err := m.call(t.Context(), s, prepared)
			unchanged = slices.Equal(before, dumpDocuments(t, db))
			if !lacks {
				require.NoError(t, err, "%s with all privileges", m.name)
			}
			if err == nil {
				continue
			}
			needs = append(needs, privilege)
			require.True(t, isUnauthorized(err), "%s without %s: %v", m.name, privilege, err)
			if !unchanged && !mayStopPartway[m.name+" without "+privilege] {
				t.Errorf("%s without %s changed the data although it failed; data before the call:\n%s", m.name, privilege, before)
			}
		}
		store, name := "", strings.TrimPrefix(m.name, "outbox: ")
		if name != m.name {
			store = "outbox, "
		}
		need := store + formatPrivileges(needs)
		if methods[need] == nil {
			privilegeSets = append(privilegeSets, need)
		}
		methods[need] = append(methods[need], name)
	}
	table := ""
	for _, need := range privilegeSets {
		table += fmt.Sprintf("| %s | %s |\n", need, strings.Join(methods[need], ", "))
	}
	docs, err := os.ReadFile(filepath.Join("..", "..", "docs", "privileges.md"))
	require.NoError(t, err)
	if !strings.Contains(string(docs), table) {
		t.Errorf("docs/privileges.md#privileges must contain this table:\n%s", table)
	}
}

// mayStopPartway lists multi-command calls that a missing privilege interrupts between two writes. No
// document is left half-written, and a later call with all privileges recovers.
var mayStopPartway = map[string]bool{
	"Purge without counters.find":                                 true, // the executions are deleted, but their moved event IDs remain
	"Purge without counters.remove":                               true, // the executions are deleted, but harel's counters remain
	"outbox: Claim without outbox_events.find":                    true, // the lease expires
	"outbox: Bus.Drain without outbox_events.find":                true, // the lease expires
	"outbox: Bus.Drain without outbox_deliveries.find":            true, // the handler is recorded
	"outbox: Bus.Drain without outbox_deliveries.update":          true, // the handler is recorded
	"outbox: Extend without outbox_deliveries.find":               true, // the lease is extended, but the call cannot confirm it
	"outbox: Bury without a token without outbox_deliveries.find": true, // the delivery stays leased until the lease expires
	"outbox: Requeue without outbox_deliveries.find":              true, // the delivery waits until the repair finds it
}

func formatPrivileges(privileges []string) string {
	byCollection := map[string][]string{}
	for _, privilege := range privileges {
		coll, action, _ := strings.Cut(privilege, ".")
		byCollection[coll] = append(byCollection[coll], action)
	}
	var parts []string
	for _, coll := range storeCollections {
		if has := byCollection[coll]; len(has) > 0 {
			parts = append(parts, fmt.Sprintf("`%s`: %s", strings.TrimPrefix(coll, "outbox_"), strings.Join(has, ", ")))
		}
	}
	return strings.Join(parts, "; ")
}

func isUnauthorized(err error) bool {
	const unauthorized = 13
	var serverErr mongo.ServerError
	return errors.As(err, &serverErr) && serverErr.HasErrorCode(unauthorized)
}

func clearAll(t *testing.T, db *mongo.Database) {
	t.Helper()
	for _, coll := range storeCollections {
		_, err := db.Collection(coll).DeleteMany(t.Context(), bson.D{})
		require.NoError(t, err)
	}
}

// dumpDocuments returns the documents of both stores, except the counters, which may have gaps.
func dumpDocuments(t *testing.T, db *mongo.Database) (all []string) {
	t.Helper()
	for _, coll := range storeCollections {
		if coll == "counters" {
			continue
		}
		cur, err := db.Collection(coll).Find(t.Context(), bson.D{}, options.Find().SetSort(bson.D{{Key: "_id", Value: 1}}))
		require.NoError(t, err)
		for cur.Next(t.Context()) {
			all = append(all, cur.Current.String())
		}
		require.NoError(t, cur.Err())
	}
	return all
}
