package sharded_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// doctorProgram is the path of the mongostore command.
type doctorProgram string

// doctorReport maps "check level" to the problems of those findings, one per line.
type doctorReport map[string]string

func (p doctorProgram) run(t *testing.T, cluster *mongotest.ShardedCluster, db string, wantExitCode int) doctorReport {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), string(p), "doctor", "-json", "-uri", cluster.URI(), "-db", db)
	out, err := cmd.Output()
	require.Equal(t, wantExitCode, cmd.ProcessState.ExitCode(), "%v\n%s", err, out)
	report := doctorReport{}
	for line := range bytes.Lines(out) {
		var f struct{ Check, Level, What string }
		require.NoError(t, json.Unmarshal(line, &f))
		report[f.Check+" "+f.Level] += f.What + "\n"
	}
	return report
}

// doctorDatabase sets up a store whose primary shard is shard 0, and then shards its executions.
func doctorDatabase(t *testing.T, cluster *mongotest.ShardedCluster, key bson.D) string {
	t.Helper()
	db := cluster.Database(0)
	store, err := mongostore.New(cluster.Client(), mongostore.Config{Database: db})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	if key != nil {
		cluster.ShardCollection(db, "executions", key)
	}
	return db
}

var doctorHashedID = bson.D{{Key: "_id", Value: "hashed"}}

func TestDoctorOnShardedCluster(t *testing.T) {
	t.Parallel()
	mongotest.RequireMongod(t)
	program := filepath.Join(t.TempDir(), "mongostore")
	out, err := exec.CommandContext(t.Context(), "go", "build", "-o", program, "github.com/execstore/mongostore/cmd/mongostore").CombinedOutput()
	require.NoError(t, err, "%s", out)
	for name, test := range map[string]func(*testing.T, doctorProgram){
		"keys and distribution": testDoctorReportsLayout,
		"unavailable shards":    testDoctorNamesUnavailableShards,
		"forbidden catalog":     testDoctorWithoutCatalog,
		"lagging majority":      testDoctorNamesLaggingShard,
		"missing SeqBlock":      testMissingSeqBlock,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, doctorProgram(program))
		})
	}
}

func testDoctorReportsLayout(t *testing.T, doctor doctorProgram) {
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1})
	report := doctor.run(t, cluster, doctorDatabase(t, cluster, bson.D{{Key: "definition_id", Value: 1}}), 1)
	require.Regexp(t, `executions is sharded by \{definition_id: 1\}.* must be \{_id: "hashed"\}`, report["shard-keys bad"])

	report = doctor.run(t, cluster, doctorDatabase(t, cluster, doctorHashedID), 0)
	require.Contains(t, report["shard-keys ok"], `executions is sharded by {_id: "hashed"}`)
	require.Contains(t, report, "shards ok")
	require.Contains(t, report, "majority ok")
	require.NotEmpty(t, report["reads ok"]+report["reads note"], "the level depends on the machine's speed")
	interval, err := cluster.Shard(0).Node(0).Client().Database("admin").
		RunCommand(t.Context(), bson.D{{Key: "getParameter", Value: 1}, {Key: "journalCommitInterval", Value: 1}}).Raw()
	require.NoError(t, err)
	require.EqualValues(t, 10, interval.Lookup("journalCommitInterval").AsInt64(), "the option that doctor advises must take effect")

	db := doctorDatabase(t, cluster, nil)
	require.Contains(t, doctor.run(t, cluster, db, 0)["shard-keys note"], "single shard: executions\n")
	out, err := exec.CommandContext(t.Context(), string(doctor), "setup", "-shard", "-split-at", "m", "-prefix", "new_", "-yes", "-uri", cluster.URI(), "-db", db).CombinedOutput()
	require.NoError(t, err, "%s", out)
	ranged := bson.M{"_id": db + ".new_executions", "key._id": 1}
	require.NoError(t, cluster.Client().Database("config").Collection("collections").FindOne(t.Context(), ranged).Err())

	cluster.ShardCollection(db, "executions", bson.D{{Key: "_id", Value: 1}})
	store, err := mongostore.New(cluster.Client(), mongostore.Config{Database: db})
	require.NoError(t, err)
	for i := range 100 {
		execution := struct {
			mongostore.Header `bson:",inline"`
		}{mongostore.Header{ID: fmt.Sprintf("%02d", i)}}
		_, err := store.Commit(t.Context(), &execution, mongostore.Changes{})
		require.NoError(t, err)
	}
	require.Contains(t, doctor.run(t, cluster, db, 0)["distribution note"], "100 documents on s0, 0 documents on s1")
	cluster.Distribute(db, "executions", "50")
	require.Contains(t, doctor.run(t, cluster, db, 0)["distribution ok"], "50 documents on s0, 50 documents on s1")

	for _, age := range []time.Duration{0, 30 * time.Second} { // as after an outage of the primary shard
		_, err := cluster.Client().Database(db).Collection("bell").InsertOne(t.Context(), bson.M{"_id": bson.NewObjectIDFromTimestamp(time.Now().Add(-age))})
		require.NoError(t, err)
	}
	require.Contains(t, doctor.run(t, cluster, db, 0)["process-clocks note"], "or a shard outage delayed")
	requireDoctorChecksQueues(t, doctor, cluster)
	requireDoctorNamesShardAfterRouterTimeout(t, doctor, cluster)
}

// The router's timeout may expire before that of doctor. Fail points force that order, and leave shard 1 unusable.
func requireDoctorNamesShardAfterRouterTimeout(t *testing.T, doctor doctorProgram, cluster *mongotest.ShardedCluster) {
	t.Helper()
	hashed, unsharded := doctorDatabase(t, cluster, doctorHashedID), doctorDatabase(t, cluster, nil)
	failShard := func(code int, commands ...string) {
		require.NoError(t, cluster.Shard(1).Node(0).Client().Database("admin").RunCommand(t.Context(), bson.D{
			{Key: "configureFailPoint", Value: "failCommand"}, {Key: "mode", Value: "alwaysOn"},
			{Key: "data", Value: bson.M{"failCommands": commands, "failInternalCommands": true, "errorCode": code}},
		}).Err())
	}
	const badValue, networkTimeLimit, poolTimeLimit = 2, 202, 407
	const maxTimeMSExpired = 50 // unlike a network error, this code does not make the router avoid the shard
	failShard(maxTimeMSExpired, "listDatabases")
	require.Contains(t, doctor.run(t, cluster, unsharded, 0), "shards ok", "every primary has answered dbStats")
	failShard(badValue, "dbStats", "listDatabases")
	require.Regexp(t, `^\(\w+\) Failing command`, doctor.run(t, cluster, hashed, 1)["shards bad"], "this error is no outage")
	failShard(poolTimeLimit, "find")
	require.Regexp(t, "^shard s1 did not answer.*\n$", doctor.run(t, cluster, hashed, 1)["shards bad"])
	failShard(networkTimeLimit, "dbStats", "listDatabases")
	report := doctor.run(t, cluster, unsharded, 1)
	require.Regexp(t, "^shard s1 did not answer.*\n$", report["shards bad"])
	require.Len(t, report, 2, "only the server check precedes, and none follows: %v", report)
}

func requireDoctorChecksQueues(t *testing.T, doctor doctorProgram, cluster *mongotest.ShardedCluster) {
	t.Helper()
	db := cluster.Database(0)
	store, err := mongostore.New(cluster.Client(), mongostore.Config{Database: db})
	require.NoError(t, err)
	e, err := flow.New(store, flow.Options{Queue: "mail"})
	require.NoError(t, err)
	require.NoError(t, e.Shard(t.Context()))
	report := doctor.run(t, cluster, db, 0)
	require.Contains(t, report["queue-shard-keys ok"], "flow_mail_checkpoints is sharded by")
	require.Contains(t, report, "majority ok")
	require.Contains(t, report, "queue-distribution ok")
	require.NotContains(t, report, "shard-keys ok", "the database has no other store")
}

func testDoctorNamesUnavailableShards(t *testing.T, doctor doctorProgram) {
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Shards: 3, Routers: 1})
	hashed, unsharded := doctorDatabase(t, cluster, doctorHashedID), doctorDatabase(t, cluster, nil)
	ranged := doctorDatabase(t, cluster, bson.D{{Key: "_id", Value: 1}})
	cluster.Distribute(ranged, "executions", "5", "a")
	cluster.Shard(1).Node(0).Pause()
	cluster.Shard(2).Node(0).Kill()
	for name, tc := range map[string]struct{ db, want string }{
		"hashed":    {hashed, "^shard s1 did not answer.*\nshard s2 did not answer.*\n$"},
		"ranged":    {ranged, "^shard s1 did not answer.*\nshard s2 did not answer.*\n$"},
		"unsharded": {unsharded, "^shard s1 or s2 did not answer.*\n$"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			report := doctor.run(t, cluster, tc.db, 1)
			require.Regexp(t, tc.want, report["shards bad"])
			require.Len(t, report, 2, "only the server check precedes, and none follows: %v", report)
		})
	}
}

func testDoctorWithoutCatalog(t *testing.T, doctor doctorProgram) {
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1})
	db := doctorDatabase(t, cluster, doctorHashedID)
	const unauthorized = 13
	require.NoError(t, cluster.Client().Database("admin").RunCommand(t.Context(), bson.D{
		{Key: "configureFailPoint", Value: "failCommand"}, {Key: "mode", Value: "alwaysOn"},
		{Key: "data", Value: bson.M{"failCommands": bson.A{"distinct"}, "namespace": "config.shards", "errorCode": unauthorized}},
	}).Err())
	report := doctor.run(t, cluster, db, 0)
	for _, check := range []string{"shards", "majority", "shard-keys", "distribution"} {
		require.Contains(t, report, check+" note")
	}

	cluster.Shard(1).Node(0).Kill()
	require.Contains(t, doctor.run(t, cluster, db, 1)["shards bad"], "a shard did not answer")
}

func testDoctorNamesLaggingShard(t *testing.T, doctor doctorProgram) {
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1, Members: 2})
	db := doctorDatabase(t, cluster, doctorHashedID)
	doctor.run(t, cluster, db, 0)                        // the shards load their routing tables, for which they need a majority
	lagging := 1 - cluster.ShardOf(db, "executions", "") // not the shard that a query for an empty ID reaches
	shard := cluster.Shard(lagging)
	primary := shard.Primary()
	for _, node := range shard.Nodes() {
		if node != primary { // a locked secondary still answers heartbeats, but replicates nothing
			require.NoError(t, node.Client().Database("admin").RunCommand(t.Context(), bson.D{{Key: "fsync", Value: 1}, {Key: "lock", Value: true}}).Err())
		}
	}
	unreplicated := primary.Client(options.Client().SetWriteConcern(writeconcern.W1())).Database("lag").Collection("lag")
	_, err := unreplicated.InsertOne(t.Context(), bson.D{})
	require.NoError(t, err)

	problems := doctor.run(t, cluster, db, 1)["majority bad"]

	require.Contains(t, problems, fmt.Sprintf("a majority of shard s%d did not acknowledge", lagging))
	require.Equal(t, 1, strings.Count(problems, "\n"))
}
