package main

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// mongoServer is a connection to a MongoDB server.
type mongoServer struct {
	uri    string
	client *mongo.Client
}

func openReplicaSet(makeArgs string) (*mongoServer, error) {
	return openServer(mongod.EnvRSURI, makeArgs)
}

// openServer connects to the server that make has started, whose URI is in the environment variable.
func openServer(variable, makeArgs string) (*mongoServer, error) {
	uri := os.Getenv(variable)
	if uri == "" {
		return nil, fmt.Errorf("%s is not set: run `make %s`, which starts a server", variable, makeArgs)
	}
	return connectMongo(uri)
}

func connectMongo(uri string) (*mongoServer, error) {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	return &mongoServer{uri: uri, client: client}, err
}

func (m *mongoServer) close() { _ = m.client.Disconnect(context.Background()) }

func (m *mongoServer) recreateDatabase(ctx context.Context, database string) (string, error) {
	at, err := url.Parse(m.uri)
	if err != nil {
		return "", err
	}
	at.Path = "/" + database
	return at.String(), m.client.Database(database).Drop(ctx)
}

func (m *mongoServer) dropAndCheckpoint(ctx context.Context, databases ...string) error {
	for _, database := range databases {
		if err := m.client.Database(database).Drop(ctx); err != nil {
			return err
		}
	}
	return m.client.Database("admin").RunCommand(ctx, bson.D{{Key: "fsync", Value: 1}}).Err()
}

func (m *mongoServer) usage(ctx context.Context) (usage, error) {
	var status struct {
		Process struct {
			User   int64 `bson:"user_time_us"`
			System int64 `bson:"system_time_us"`
		} `bson:"extra_info"`
		Network struct {
			Requests int64 `bson:"numRequests"`
		}
		Metrics struct {
			Queries struct {
				Documents int64 `bson:"scannedObjects"`
			} `bson:"queryExecutor"`
			Members memberRequests `bson:",inline"`
		}
		WiredTiger struct {
			Log struct {
				Written int64 `bson:"log bytes written"`
			}
		} `bson:"wiredTiger"`
	}
	err := m.client.Database("admin").RunCommand(ctx, bson.D{{Key: "serverStatus", Value: 1}}).Decode(&status)
	cpu := time.Duration(status.Process.User+status.Process.System) * time.Microsecond
	return usage{
		cpu: cpu, logBytes: status.WiredTiger.Log.Written, commands: status.Network.Requests - status.Metrics.Members.total(),
		documents: status.Metrics.Queries.Documents,
	}, err
}

// memberRequests holds the metrics of serverStatus that count the requests of other members.
type memberRequests struct {
	Commands struct {
		Heartbeats struct{ Total int64 } `bson:"replSetHeartbeat"`
		Positions  struct{ Total int64 } `bson:"replSetUpdatePosition"`
	}
	Repl struct {
		Network struct {
			OplogReads struct{ Num int64 } `bson:"oplogGetMoresProcessed"`
		}
	}
}

func (r memberRequests) total() int64 {
	return r.Commands.Heartbeats.Total + r.Commands.Positions.Total + r.Repl.Network.OplogReads.Num
}

func (m *mongoServer) version(ctx context.Context) (string, error) {
	var info struct{ Version string }
	err := m.client.Database("admin").RunCommand(ctx, bson.D{{Key: "buildInfo", Value: 1}}).Decode(&info)
	return "MongoDB " + info.Version, err
}
