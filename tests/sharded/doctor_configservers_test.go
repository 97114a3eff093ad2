package sharded_test

import (
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// Without the catalog, the later checks would advise a role that the user already has.
func TestDoctorStopsIfConfigServersAreSilent(t *testing.T) {
	t.Parallel()
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1})
	program := filepath.Join(t.TempDir(), "mongostore")
	out, err := exec.CommandContext(t.Context(), "go", "build", "-o", program, "github.com/execstore/mongostore/cmd/mongostore").CombinedOutput()
	require.NoError(t, err, "%s", out)
	db := doctorDatabase(t, cluster, doctorHashedID)
	const failedToSatisfyReadPreference = 133
	require.NoError(t, cluster.Client().Database("admin").RunCommand(t.Context(), bson.D{
		{Key: "configureFailPoint", Value: "failCommand"}, {Key: "mode", Value: "alwaysOn"},
		{Key: "data", Value: bson.M{"failCommands": bson.A{"distinct"}, "namespace": "config.shards", "errorCode": failedToSatisfyReadPreference}},
	}).Err())
	report := doctorProgram(program).run(t, cluster, db, 1)
	require.Contains(t, report["shards bad"], "the config servers did not answer")
	require.Len(t, report, 2, "only the server check precedes, and none follows: %v", report)
}
