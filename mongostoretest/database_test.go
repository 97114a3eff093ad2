package mongostoretest_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.uber.org/goleak"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestMain(m *testing.M) {
	if os.Getenv(envAgain) != "" {
		goleak.VerifyTestMain(m) // as a user would: a server that Database starts leaves no goroutine
	}
	mongotest.MainWithReplicaSet(m)
}

func TestDatabaseIsTheTestsOwnAndDropped(t *testing.T) {
	t.Parallel()
	var first string
	t.Run("Inner", func(t *testing.T) {
		client, db := mongostoretest.Database(t)
		_, err := client.Database(db).Collection("c").InsertOne(t.Context(), bson.D{})
		require.NoError(t, err)
		first = db
	})
	client, second := mongostoretest.Database(t)
	require.NotEqual(t, first, second)
	left, err := client.ListDatabaseNames(t.Context(), bson.D{})
	require.NoError(t, err)
	require.NotContains(t, left, first)
}

func TestDatabaseHasTransactionsWithoutAnySetting(t *testing.T) {
	t.Parallel()
	if os.Getenv(envAgain) == "" {
		if _, err := exec.LookPath("docker"); err != nil {
			mongotest.HaveMongod(t) // Database itself downloads none
		}
		out, err := runAgain(t)
		require.NoError(t, err, out)
		return
	}
	client, db := mongostoretest.Database(t)
	var hello struct{ SetName string }
	require.NoError(t, client.Database(db).RunCommand(t.Context(), bson.D{{Key: "hello", Value: 1}}).Decode(&hello))
	require.NotEmpty(t, hello.SetName)
}

func TestDatabaseSaysWhatToInstallWhereThereIsNoServer(t *testing.T) {
	t.Parallel()
	if os.Getenv(envAgain) != "" {
		mongostoretest.Database(t)
		return
	}
	docker := filepath.Join(t.TempDir(), "docker")
	require.NoError(t, os.WriteFile(docker, []byte("#!/bin/sh\necho 'the engine sleeps' >&2\nexit 1\n"), 0o755))
	for path, reason := range map[string]string{"": "no docker on PATH", filepath.Dir(docker): "docker version: the engine sleeps"} {
		out, err := runAgain(t, "PATH="+path, "HOME="+t.TempDir(), "XDG_CACHE_HOME=", mongod.EnvServer+"=")
		require.Error(t, err)
		require.Contains(t, out, "--- FAIL")
		require.Regexp(t, "mongostoretest: no MongoDB server: install .*mongod.* or set "+mongostoretest.EnvURI+" .*"+reason, out)
	}
}

const envAgain = "MONGOSTORETEST_AGAIN"

// runAgain runs this test in a process of its own, without a server given.
func runAgain(t *testing.T, env ...string) (string, error) {
	t.Helper()
	cmd := exec.Command(os.Args[0], "-test.run", "^"+t.Name()+"$", "-test.v")
	cmd.Env = append(os.Environ(), envAgain+"=1", mongostoretest.EnvURI+"=", mongostoretest.EnvRSURI+"=")
	cmd.Env = append(cmd.Env, env...)
	out, err := cmd.CombinedOutput()
	return string(out), err
}
