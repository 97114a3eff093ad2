package mongod

import (
	"context"
	"fmt"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// SetName is the name of the replica sets that this package creates outside a sharded cluster.
const SetName = "rs0"

// Initiate forms a replica set from processes, which must have been started with the same
// Config.ReplicaSet. It waits until there is a primary and all other members are secondaries, or until ctx ends. The
// set elects a new primary within about three seconds of losing one.
func Initiate(ctx context.Context, processes ...*Process) error {
	if err := initiateSet(ctx, processes[0].URI(), processes[0].setName, addrsOf(processes)); err != nil {
		return err
	}
	if _, err := WaitPrimary(ctx, processes...); err != nil {
		return err
	}
	for _, p := range processes {
		// A member in initial sync does not count towards a majority.
		if err := WaitMember(ctx, p.URI()); err != nil {
			return err
		}
	}
	return nil
}

// InitiateAt runs replSetInitiate on the server at uri. The hosts are the addresses at which the members
// reach each other.
func InitiateAt(ctx context.Context, uri string, hosts ...string) error {
	return initiateSet(ctx, uri, SetName, hosts)
}

func initiateSet(ctx context.Context, uri, name string, hosts []string) error {
	members := bson.A{}
	for i, host := range hosts {
		members = append(members, bson.D{{Key: "_id", Value: i}, {Key: "host", Value: host}})
	}
	initiate := bson.D{{Key: "replSetInitiate", Value: bson.D{
		{Key: "_id", Value: name},
		{Key: "configsvr", Value: name == configSetName},
		{Key: "members", Value: members},
		{Key: "settings", Value: bson.D{
			{Key: "electionTimeoutMillis", Value: 2000},
			{Key: "heartbeatIntervalMillis", Value: 200},
		}},
	}}}
	err := withClient(ctx, uri, func(client *mongo.Client) error {
		return client.Database("admin").RunCommand(ctx, initiate).Err()
	})
	if err != nil {
		return fmt.Errorf("cannot initiate replica set: %w", err)
	}
	return nil
}

// WaitPrimary waits until one of the processes is primary and returns its index.
func WaitPrimary(ctx context.Context, processes ...*Process) (int, error) {
	for {
		for i, p := range processes {
			p.mu.Lock()
			running := p.pid != 0
			p.mu.Unlock()
			if running && IsWritable(ctx, p.URI()) {
				return i, nil
			}
		}
		select {
		case <-ctx.Done():
			return 0, fmt.Errorf("no replica set member became primary: %w", ctx.Err())
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// WaitWritable waits until the server at uri, a direct connection, accepts writes or ctx ends.
func WaitWritable(ctx context.Context, uri string) error {
	return waitHello(ctx, uri, "server did not become writable", func(h Hello) bool { return h.Writable })
}

// WaitMember waits until the server at uri, a direct connection, is a primary or secondary, or until ctx
// ends.
func WaitMember(ctx context.Context, uri string) error {
	return waitHello(ctx, uri, "server did not become primary or secondary", func(h Hello) bool { return h.Writable || h.Secondary })
}

func waitHello(ctx context.Context, uri, failure string, isReady func(Hello) bool) error {
	for {
		hello, err := runHelloWithTimeout(ctx, uri)
		if err == nil && isReady(hello) {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s: %w", failure, ctx.Err())
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// IsWritable reports whether the server at uri, a direct connection, is a reachable standalone or primary.
func IsWritable(ctx context.Context, uri string) bool {
	hello, err := runHelloWithTimeout(ctx, uri)
	return err == nil && hello.Writable
}

// runHelloWithTimeout is RunHello with a short timeout, for a server that may be down or paused.
func runHelloWithTimeout(ctx context.Context, uri string) (Hello, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	return RunHello(ctx, uri)
}

// Hello holds the fields of a hello reply that identify the server's role.
type Hello struct {
	Writable  bool   `bson:"isWritablePrimary"`
	Secondary bool   `bson:"secondary"`
	SetName   string `bson:"setName"`
	Msg       string `bson:"msg"` // "isdbgrid" for a mongos
}

func (h Hello) topology() Topology {
	switch {
	case h.Msg == "isdbgrid":
		return ShardedServer
	case h.SetName != "":
		return ReplicaSetOfOne
	default:
		return StandaloneServer
	}
}

// RunHello runs the hello command on the server at uri.
func RunHello(ctx context.Context, uri string) (Hello, error) {
	var hello Hello
	err := withClient(ctx, uri, func(client *mongo.Client) error {
		return client.Database("admin").RunCommand(ctx, bson.D{{Key: "hello", Value: 1}}).Decode(&hello)
	})
	return hello, err
}

// SetURI returns a connection string for a replica set of processes.
func SetURI(processes ...*Process) string {
	return "mongodb://" + strings.Join(addrsOf(processes), ",") + "/?replicaSet=" + processes[0].setName + "&" + heartbeatOption
}

func addrsOf(processes []*Process) []string {
	addrs := make([]string, len(processes))
	for i, p := range processes {
		addrs[i] = p.addr
	}
	return addrs
}
