package mongox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// ServerInfo is a server's reply to the hello command.
type ServerInfo struct {
	// Standalone is true if the server is neither a replica set member nor a mongos. A standalone has no
	// transactions, and its reads are never stale.
	Standalone bool
	// Router is true for a mongos.
	Router bool
	// SupportsSessions is true if the server has sessions, which transactions require.
	SupportsSessions bool
}

// Hello runs the hello command on client's server.
func Hello(ctx context.Context, client *mongo.Client) (ServerInfo, error) {
	reply, err := client.Database("admin").RunCommand(ctx, bson.D{{Key: "hello", Value: 1}}).Raw()
	if err != nil {
		return ServerInfo{}, err
	}
	return parseHelloReply(reply), nil
}

func parseHelloReply(reply bson.Raw) ServerInfo {
	msg, _ := reply.Lookup("msg").StringValueOK()
	router := msg == "isdbgrid"
	ghostMember, _ := reply.Lookup("isreplicaset").BooleanOK() // the replica set is not initiated, or its config is not loaded yet
	_, sessions := reply.Lookup("logicalSessionTimeoutMinutes").AsInt64OK()
	return ServerInfo{
		Standalone: reply.Lookup("setName").Type != bson.TypeString && !router && !ghostMember,
		Router:     router, SupportsSessions: sessions,
	}
}

// IsStandalone reports whether client's server is neither a replica set member nor a mongos.
func IsStandalone(ctx context.Context, client *mongo.Client) (bool, error) {
	server, err := Hello(ctx, client)
	return server.Standalone, err
}
