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
	if os.Getenv(envSubprocess) != "" {
		goleak.VerifyTestMain(m) // checks, as a user's test might, that a server started by Database leaks no goroutine
	}
	mongotest.MainWithReplicaSet(m)
}

func TestDatabaseIsUniqueAndDroppedAfterTest(t *testing.T) {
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

func TestDatabaseStartsReplicaSetByDefault(t *testing.T) {
	t.Parallel()
	if os.Getenv(envSubprocess) == "" {
		if _, err := exec.LookPath("docker"); err != nil {
			mongotest.RequireMongod(t) // installs a mongod, because Database does not download one by default
		}
		out, err := runInSubprocess(t)
		require.NoError(t, err, out)
		return
	}
	client, db := mongostoretest.Database(t)
	var hello struct{ SetName string }
	require.NoError(t, client.Database(db).RunCommand(t.Context(), bson.D{{Key: "hello", Value: 1}}).Decode(&hello))
	require.NotEmpty(t, hello.SetName)
}

func TestDatabaseWithoutServerSaysWhatToInstall(t *testing.T) {
	t.Parallel()
	if os.Getenv(envSubprocess) != "" {
		mongostoretest.Database(t)
		return
	}
	docker := filepath.Join(t.TempDir(), "docker")
	require.NoError(t, os.WriteFile(docker, []byte("#!/bin/sh\necho 'daemon is not running' >&2\nexit 1\n"), 0o755))
	reasons, advice := map[string]string{"": "no docker on PATH"}, "run Docker with Linux containers, .* and set "
	if mongod.Supported { // Windows can run neither the script nor a local mongod
		reasons[filepath.Dir(docker)], advice = "docker version: daemon is not running", "install .*mongod.* or set "
	}
	for path, reason := range reasons {
		out, err := runInSubprocess(t, "PATH="+path, "HOME="+t.TempDir(), "XDG_CACHE_HOME=", mongod.EnvServer+"=")
		require.Error(t, err)
		require.Contains(t, out, "--- FAIL")
		require.Regexp(t, "mongostoretest: no MongoDB server: "+advice+mongostoretest.EnvURI+" .*"+reason, out)
	}
}

const envSubprocess = "MONGOSTORETEST_AGAIN"

// runInSubprocess reruns the current test in a child process with no server URI set.
func runInSubprocess(t *testing.T, env ...string) (string, error) {
	t.Helper()
	cmd := exec.Command(os.Args[0], "-test.run", "^"+t.Name()+"$", "-test.v")
	cmd.Env = append(os.Environ(), envSubprocess+"=1", mongostoretest.EnvURI+"=", mongostoretest.EnvRSURI+"=")
	cmd.Env = append(cmd.Env, env...)
	out, err := cmd.CombinedOutput()
	return string(out), err
}
