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

	"github.com/execstore/mongostore/internal/mongox"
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

// The cached topology is expired and wrong, so the write must refresh it.
func TestWriteConcernMatchesTopology(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		server        *mongotest.Server
		wasStandalone bool
		w             any
	}{
		"standalone":  {mongotest.Standalone(t), false, int32(1)},
		"replica set": {mongotest.ReplicaSet(t), true, "majority"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			require.Equal(t, c.w, sentWriteConcern(t, t.Context(), c.server, c.wasStandalone, nil))
		})
	}
}

// If the cached topology is an expired "standalone", a write waits for a reply to the hello command, because
// the server may have joined a replica set since.
func TestWriteWhenHelloIsLost(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		wasStandalone bool
		lost          int
		w             any
	}{
		"some hellos are lost":    {true, 5, int32(1)},
		"all hellos are lost":     {true, 1000, nil},
		"cached as a replica set": {false, 1000, "majority"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var hellos atomic.Int32
			ctx, expire := mongotest.ManualDeadline(t)
			require.Equal(t, c.w, sentWriteConcern(t, ctx, mongotest.Standalone(t), c.wasStandalone, func(m *mongotest.Message) mongotest.Action {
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

// sentWriteConcern writes with an expired topology cache, and returns the w value sent, or nil if none was.
func sentWriteConcern(t *testing.T, ctx context.Context, server *mongotest.Server, wasStandalone bool, onRequest mongotest.Hook) (w any) {
	_, name := server.Database(t)
	proxy := mongotest.NewProxy(t, server.Addr(t))
	proxy.ShowHousekeeping(true)
	proxy.OnRequest(onRequest)
	var sent mongotest.Commands
	client := server.Client(t, mongotest.Through(proxy), options.Client().SetMonitor(sent.Monitor()))
	concern := writeconcern.Majority()
	coll := mongox.NewDurableDatabase(client.Database(name, options.Database().SetWriteConcern(concern)), concern).Collection("c")
	coll.SetExpiredTopology(wasStandalone)
	err := coll.FindOneAndUpdate(ctx, bson.D{{Key: "_id", Value: 1}}, bson.D{{Key: "$set", Value: bson.D{{Key: "n", Value: 1}}}}).Err()
	if len(sent.Commands()) == 0 {
		require.ErrorIs(t, err, mongox.ErrNotSent)
		return nil
	}
	require.ErrorIs(t, err, mongo.ErrNoDocuments)
	require.NoError(t, sent.Commands()[0].Body.Lookup("writeConcern", "w").Unmarshal(&w))
	return w
}
