package mongotest

import (
	"context"
	"crypto/rand"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/netns"
)

// StartOnHosts starts a replica set with one member on each host. It requires authentication, as that of [StartWithAuth] does.
// The elections and the server's URI have MongoDB's default settings.
func StartOnHosts(tb testing.TB, hosts []*netns.Host) (*Server, []*mongod.Process) {
	tb.Helper()
	ctx, cancel := context.WithTimeout(tb.Context(), startTimeout)
	defer cancel()
	binary := RequireMongod(tb)
	key := filepath.Join(tb.TempDir(), "key")
	require.NoError(tb, os.WriteFile(key, []byte(rand.Text()), 0o400))
	var members []*mongod.Process
	var addrs []string
	for _, h := range hosts {
		args := []string{"--keyFile", key, "--setParameter", "scramSHA256IterationCount=5000"}
		p, err := mongod.Start(ctx, mongod.Config{Binary: binary, ReplicaSet: mongod.SetName, Args: args, IP: h.IP, Enter: h.Enter})
		require.NoError(tb, err)
		tb.Cleanup(p.Stop)
		members = append(members, p)
		addrs = append(addrs, p.Addr())
	}

	// The set begins with one member, which is then certain to be the primary that can create the first user.
	local, err := mongo.Connect(options.Client().ApplyURI(members[0].SocketURI()))
	require.NoError(tb, err)
	defer func() { _ = local.Disconnect(ctx) }()
	require.NoError(tb, local.Database("admin").RunCommand(ctx, bson.M{"replSetInitiate": defaultSetConfig(addrs[:1])}).Err())
	require.NoError(tb, mongod.WaitWritable(ctx, members[0].URI()))
	require.NoError(tb, createUserWithRole(ctx, local, rootUser))

	server := &Server{uri: "mongodb" + loginOf(rootUser) + strings.Join(addrs, ",") + "/?replicaSet=" + mongod.SetName, stop: func() {}}
	tb.Cleanup(server.Stop)
	root, err := server.sharedClient()
	require.NoError(tb, err)
	require.NoError(tb, root.Database("admin").RunCommand(ctx, bson.M{"replSetReconfig": defaultSetConfig(addrs)}).Err())
	require.EventuallyWithT(tb, func(c *assert.CollectT) { // a new member votes only after its initial sync
		var status struct {
			Voters int `bson:"votingMembersCount"`
		}
		require.NoError(c, root.Database("admin").RunCommand(ctx, bson.M{"replSetGetStatus": 1}).Decode(&status))
		require.Len(c, hosts, status.Voters)
	}, Timeout, 200*time.Millisecond)
	return server, members
}

func defaultSetConfig(addrs []string) bson.M {
	members := bson.A{}
	for i, addr := range addrs {
		members = append(members, bson.M{"_id": i, "host": addr})
	}
	return bson.M{"_id": mongod.SetName, "version": len(addrs), "members": members}
}
