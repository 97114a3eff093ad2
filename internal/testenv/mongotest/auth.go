package mongotest

import (
	"context"
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

const (
	rootUser     = "root"
	userPassword = "s3cr3t"
)

// StartWithAuth starts a private single-node replica set that requires authentication. The server's URI and
// clients are those of its root user. Like [Start], it needs a local mongod.
func StartWithAuth(tb testing.TB) *Server {
	tb.Helper()
	RequireMongod(tb)
	server, err := openWithAuth()
	require.NoError(tb, err)
	tb.Cleanup(server.Stop)
	return server
}

// UserURI creates a user who has exactly the given actions on the given collections, and returns its connection
// string. The server must require authentication.
func (s *Server) UserURI(tb testing.TB, database string, collections, actions []string) string {
	tb.Helper()
	name := rand.Text()
	require.NoError(tb, s.createUser(tb.Context(), name, database, collections, actions))
	return strings.Replace(s.uri, loginOf(rootUser), loginOf(name), 1)
}

// AnonymousURI returns the server's connection string without a login.
func (s *Server) AnonymousURI() string { return strings.Replace(s.uri, loginOf(rootUser), "://", 1) }

func loginOf(user string) string { return "://" + user + ":" + userPassword + "@" }

func (s *Server) createUser(ctx context.Context, name, database string, collections, actions []string) error {
	client, err := s.sharedClient()
	if err != nil {
		return err
	}
	privileges := bson.A{}
	for _, collection := range collections {
		privileges = append(privileges, bson.M{"resource": bson.M{"db": database, "collection": collection}, "actions": actions})
	}
	role := bson.D{{Key: "createRole", Value: name}, {Key: "privileges", Value: privileges}, {Key: "roles", Value: bson.A{}}}
	if err := client.Database("admin").RunCommand(ctx, role).Err(); err != nil {
		return err
	}
	return createUserWithRole(ctx, client, name)
}

// createUserWithRole creates a user with the role of the same name.
func createUserWithRole(ctx context.Context, client *mongo.Client, name string) error {
	user := bson.D{{Key: "createUser", Value: name}, {Key: "pwd", Value: userPassword}, {Key: "roles", Value: bson.A{name}}}
	return client.Database("admin").RunCommand(ctx, user).Err()
}

func openWithAuth() (*Server, error) {
	binary, err := findBinary()
	if err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "mongostore-key-")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(dir) }() // mongod reads the key only when it starts
	key := filepath.Join(dir, "key")
	if err := os.WriteFile(key, []byte(rand.Text()), 0o400); err != nil {
		return nil, err
	}
	// The fewest iterations that the server allows keep logins cheap.
	args := []string{"--keyFile", key, "--setParameter", "scramSHA256IterationCount=5000"}
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	p, err := mongod.Start(ctx, mongod.Config{Binary: binary, ReplicaSet: mongod.SetName, Args: args})
	if err != nil {
		return nil, err
	}
	uri := mongod.SetURI(p)
	if err = mongod.Initiate(ctx, p); err == nil {
		err = createRootUser(ctx, uri)
	}
	if err != nil {
		p.Stop()
		return nil, err
	}
	return &Server{uri: strings.Replace(uri, "://", loginOf(rootUser), 1), stop: p.Stop}, nil
}

// createRootUser relies on the localhost exception, which lets a client without a login create the first user.
func createRootUser(ctx context.Context, uri string) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	return errors.Join(createUserWithRole(ctx, client, rootUser), client.Disconnect(ctx))
}
