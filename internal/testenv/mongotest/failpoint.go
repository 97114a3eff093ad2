package mongotest

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// FailPoint configures MongoDB's failCommand fail point, which injects a failure into the named commands.
type FailPoint struct {
	Commands  []string
	Times     int    // number of commands to affect; 0 means all until the fail point is cleared
	AppName   string // affect only clients with this name; empty means all, including those of other tests
	Namespace string // affect only commands on this "database.collection"; empty means all
	Internal  bool   // also affect commands from routers and other cluster members; needed on a shard

	ErrorCode         int           // fails the command without running it
	ErrorLabels       []string      // labels of the error; nil means the server's default labels
	WriteConcernError bson.D        // added to the reply after the command has run
	CloseConnection   bool          // closes the connection without running the command
	Block             time.Duration // delay before the command runs
}

// FailCommand sets the fail point on client's server (the primary of a replica set) and returns a function
// that clears it. It is also cleared when the test ends. A server has only one failCommand fail point, so on
// a shared server set AppName and use it in one test only, or get a private server from [Start].
func FailCommand(tb testing.TB, client *mongo.Client, fp FailPoint) (clear func()) {
	tb.Helper()
	set := func(mode any, data bson.D) error {
		ctx, cancel := context.WithTimeout(context.Background(), Timeout)
		defer cancel()
		return client.Database("admin").RunCommand(ctx, bson.D{
			{Key: "configureFailPoint", Value: "failCommand"},
			{Key: "mode", Value: mode},
			{Key: "data", Value: data},
		}).Err()
	}
	var mode any = "alwaysOn"
	if fp.Times > 0 {
		mode = bson.D{{Key: "times", Value: fp.Times}}
	}
	require.NoError(tb, set(mode, fp.data()))
	clear = func() {
		if err := set("off", bson.D{}); err != nil {
			tb.Errorf("cannot clear fail point: %v", err)
		}
	}
	tb.Cleanup(clear)
	return clear
}

// FailCommand is like the function [FailCommand], but on a sharded cluster it sets the fail point on every
// router, because a client may use any of them. Each router counts Times separately.
func (s *Server) FailCommand(tb testing.TB, fp FailPoint) (clear func()) {
	tb.Helper()
	if !s.sharded {
		return FailCommand(tb, s.Client(tb), fp)
	}
	var clears []func()
	for _, host := range options.Client().ApplyURI(s.uri).Hosts {
		clears = append(clears, FailCommand(tb, s.Client(tb, options.Client().SetHosts([]string{host})), fp))
	}
	return func() {
		for _, clearRouter := range clears {
			clearRouter()
		}
	}
}

func (fp FailPoint) data() bson.D {
	data := bson.D{{Key: "failCommands", Value: fp.Commands}}
	add := func(given bool, key string, value any) {
		if given {
			data = append(data, bson.E{Key: key, Value: value})
		}
	}
	add(fp.AppName != "", "appName", fp.AppName)
	add(fp.Namespace != "", "namespace", fp.Namespace)
	add(fp.Internal, "failInternalCommands", true)
	add(fp.ErrorCode != 0, "errorCode", fp.ErrorCode)
	add(fp.ErrorLabels != nil, "errorLabels", fp.ErrorLabels)
	add(fp.WriteConcernError != nil, "writeConcernError", fp.WriteConcernError)
	add(fp.CloseConnection, "closeConnection", true)
	add(fp.Block > 0, "blockConnection", true)
	add(fp.Block > 0, "blockTimeMS", fp.Block.Milliseconds())
	return data
}
