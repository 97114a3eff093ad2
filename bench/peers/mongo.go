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

// openReplicaSet connects to the server that make has started.
func openReplicaSet(makeArgs string) (*mongoServer, error) {
	uri := os.Getenv(mongod.EnvRSURI)
	if uri == "" {
		return nil, fmt.Errorf("%s is not set: run `make %s`, which starts a server", mongod.EnvRSURI, makeArgs)
	}
	return connectMongo(uri)
}

func connectMongo(uri string) (*mongoServer, error) {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	return &mongoServer{uri, client}, err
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
		WiredTiger struct {
			Log struct {
				Written int64 `bson:"log bytes written"`
			}
		} `bson:"wiredTiger"`
	}
	err := m.client.Database("admin").RunCommand(ctx, bson.D{{Key: "serverStatus", Value: 1}}).Decode(&status)
	cpu := time.Duration(status.Process.User+status.Process.System) * time.Microsecond
	return usage{cpu: cpu, logBytes: status.WiredTiger.Log.Written, commands: status.Network.Requests}, err
}

func (m *mongoServer) version(ctx context.Context) (string, error) {
	var info struct{ Version string }
	err := m.client.Database("admin").RunCommand(ctx, bson.D{{Key: "buildInfo", Value: 1}}).Decode(&info)
	return "MongoDB " + info.Version, err
}
