package proxy

import (
	"context"
	"errors"
	"net"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
)

// AddrOf returns the host:port of the server at uri that accepts writes, for use with [New].
func AddrOf(ctx context.Context, uri string) (string, error) {
	opts := options.Client().ApplyURI(uri)
	if err := opts.Validate(); err != nil {
		return "", errors.New("the server URI " + mongox.InvalidURIReason(uri, err))
	}
	if opts.TLSConfig != nil {
		return "", errors.New("the proxy cannot parse encrypted traffic: use a server without TLS")
	}
	first := withDefaultPort(opts.Hosts[0])
	if len(opts.Hosts) == 1 {
		return first, nil
	}
	client, err := mongo.Connect(opts)
	if err != nil {
		return "", err
	}
	defer func() { _ = client.Disconnect(ctx) }()
	var hello struct{ Primary string }
	if err := client.Database("admin").RunCommand(ctx, bson.D{{Key: "hello", Value: 1}}).Decode(&hello); err != nil {
		return "", err
	}
	if hello.Primary == "" { // a mongos reports no primary, and any mongos accepts writes
		return first, nil
	}
	return hello.Primary, nil
}

func withDefaultPort(host string) string {
	if _, _, err := net.SplitHostPort(host); err == nil {
		return host
	}
	return net.JoinHostPort(strings.Trim(host, "[]"), "27017")
}
