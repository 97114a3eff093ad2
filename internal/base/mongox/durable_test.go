package mongox_test

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestStandaloneWriteConcern(t *testing.T) {
	t.Parallel()
	yes, no := true, false
	for name, c := range map[string]struct{ given, want *writeconcern.WriteConcern }{
		"the default":              {&writeconcern.WriteConcern{W: "majority", Journal: &yes}, &writeconcern.WriteConcern{W: 1, Journal: &yes}},
		"a majority":               {writeconcern.Majority(), &writeconcern.WriteConcern{W: 1, Journal: &yes}},
		"majority without journal": {&writeconcern.WriteConcern{W: "majority", Journal: &no}, &writeconcern.WriteConcern{W: 1, Journal: &no}},
		"w: 1":                     {writeconcern.W1(), writeconcern.W1()},
	} {
		require.Equal(t, c.want, mongox.StandaloneConcern(c.given), name)
	}
}

// The cached topology is expired and wrong. A majority write that turns out to have reached a standalone is
// followed by one that waits for the journal.
func TestWriteConcernMatchesTopology(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		server        *mongotest.Server
		wasStandalone bool
		w             []any
	}{
		"standalone":  {mongotest.Standalone(t), false, []any{"majority", int32(1)}},
		"replica set": {mongotest.ReplicaSet(t), true, []any{"majority"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			require.Equal(t, c.w, sentWriteConcerns(t, t.Context(), c.server, c.wasStandalone, nil))
		})
	}
}

func TestWriteToReplicaSetSendsNoHello(t *testing.T) {
	t.Parallel()
	var hellos atomic.Int32
	concerns := sentWriteConcerns(t, t.Context(), mongotest.ReplicaSet(t), false, func(m *mongotest.Message) mongotest.Action {
		if m.Command == "hello" && m.Request.Lookup("lsid").Type != 0 { // the driver's own hello commands have no session
			hellos.Add(1)
		}
		return mongotest.Pass
	})
	require.Equal(t, []any{"majority"}, concerns)
	require.Zero(t, hellos.Load())
}

// If the cached topology is an expired "standalone", a write waits for a reply to the hello command, because
// the server may have joined a replica set since.
func TestWriteWhenHelloIsLost(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		wasStandalone bool
		lost          int
		w             []any
	}{
		"some hellos are lost":    {true, 5, []any{int32(1)}},
		"all hellos are lost":     {true, 1000, nil},
		"cached as a replica set": {false, 1000, []any{"majority", int32(1)}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var hellos atomic.Int32
			ctx, expire := mongotest.ManualDeadline(t)
			require.Equal(t, c.w, sentWriteConcerns(t, ctx, mongotest.Standalone(t), c.wasStandalone, func(m *mongotest.Message) mongotest.Action {
				if m.Command != "hello" || m.Request.Lookup("lsid").Type == 0 || int(hellos.Add(1)) > c.lost { // the driver's own hello commands have no session
					return mongotest.Pass
				}
				if hellos.Load() > 6 {
					expire()
				}
				return mongotest.Cut
			}))
		})
	}
}

// sentWriteConcerns writes with an expired topology cache, and returns the w value of each command sent.
func sentWriteConcerns(t *testing.T, ctx context.Context, server *mongotest.Server, wasStandalone bool, onRequest mongotest.Hook) (concerns []any) {
	_, name := server.Database(t)
	proxy := mongotest.NewProxy(t, server.Addr(t))
	proxy.ShowHousekeeping(true)
	proxy.OnRequest(onRequest)
	var sent mongotest.Commands
	client := server.Client(t, mongotest.Through(proxy), options.Client().SetMonitor(sent.Monitor()))
	concern := writeconcern.Majority()
	coll := mongox.NewDurableDatabase(client.Database(name, options.Database().SetWriteConcern(concern)), concern).Collection("c")
	coll.SetExpiredTopology(wasStandalone)
	_, err := coll.FindOneAndUpdate(ctx, bson.D{{Key: "_id", Value: 1}}, bson.D{{Key: "$set", Value: bson.D{{Key: "n", Value: 1}}}})
	if len(sent.Commands()) == 0 {
		require.ErrorIs(t, err, mongox.ErrNotSent)
		return nil
	}
	require.ErrorIs(t, err, mongo.ErrNoDocuments)
	for _, command := range sent.Commands() {
		var w any
		require.NoError(t, command.Body.Lookup("writeConcern", "w").Unmarshal(&w))
		concerns = append(concerns, w)
	}
	return concerns
}
