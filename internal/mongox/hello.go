package mongox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// Package hello asks a server what it is.

// ServerInfo is what a server says of itself.
type ServerInfo struct {
	// Standalone is neither a member of a replica set nor a router: there are no
	// transactions, and what it says is how it is.
	Standalone bool
	// Router is a mongos.
	Router bool
	// Sessions is whether it has sessions, without which there are no transactions either.
	Sessions bool
}

// Hello asks the server that client talks to.
func Hello(ctx context.Context, client *mongo.Client) (ServerInfo, error) {
	reply, err := client.Database("admin").RunCommand(ctx, bson.D{{Key: "hello", Value: 1}}).Raw()
	if err != nil {
		return ServerInfo{}, err
	}
	return parseHello(reply), nil
}

func parseHello(reply bson.Raw) ServerInfo {
	msg, _ := reply.Lookup("msg").StringValueOK()
	router := msg == "isdbgrid"
	member, _ := reply.Lookup("isreplicaset").BooleanOK() // of a set that is not initiated, or not read from disk yet
	_, sessions := reply.Lookup("logicalSessionTimeoutMinutes").AsInt64OK()
	return ServerInfo{
		Standalone: reply.Lookup("setName").Type != bson.TypeString && !router && !member,
		Router:     router, Sessions: sessions,
	}
}

// IsStandalone reports whether client talks to a server that is neither a member of a
// replica set nor a router.
func IsStandalone(ctx context.Context, client *mongo.Client) (bool, error) {
	server, err := Hello(ctx, client)
	return server.Standalone, err
}
