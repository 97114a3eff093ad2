package outbox_test

import (
	"flag"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// sharedServer returns the server on which the suite runs.
func sharedServer(t testing.TB) *mongotest.Server {
	t.Helper()
	if mongotest.WantsSharded() {
		return mongotest.Sharded(t)
	}
	return mongotest.ReplicaSet(t)
}

// setUp creates the bundle's collections. On the sharded cluster, each has chunks on both shards.
func (b *bundle) setUp(t testing.TB) {
	t.Helper()
	if mongotest.WantsSharded() {
		for coll, field := range map[string]string{b.events.Name(): "_id", b.keys.Name(): "_id", b.deliveries.Name(): "key"} {
			require.NoError(t, mongod.ShardCollection(t.Context(), b.client, b.db.Name()+"."+coll, kv(field, "hashed")))
		}
	}
	require.NoError(t, b.store.Setup(t.Context()))
}

// notOnShardedCluster lists the tests that a run on the sharded cluster leaves out. All others must pass there.
var notOnShardedCluster = []string{
	// These bring their own standalone or replica set, so they would only repeat the ordinary run.
	"TestAStandaloneServerHasNoTransactions",
	"TestAnEventIsNotDeliveredBeforeTheMajorityHasIt",
	"TestAppendOf20000EventsSendsFewCommands",
	"TestBusProcessesThatAreKilled",
	"TestCallsLargerThan16MiB",
	"TestClientTimeoutAppliesToAFrozenServer",
	"TestNoAbortAfterCommitOnMongos/the_commit_is_rejected",
	"TestRejectedCommit",
	"TestRejectedRetryOfAnAppliedWriteSucceeds",
	"TestServerErrorsInATransaction",
	"TestSlowCommitSucceeds",
	"TestStandalone",
	"TestTransactionSupportIsCheckedFirst/CallbackDoesNotRunOnAStandalone",
	"TestUninitiatedReplicaSetIsNotAStandalone",
	"TestUnsentCommitIsNotAnUnknownOutcome",
	"TestWriteConcernErrorIsNotAcknowledged",
	// These read a replica set's oplog.
	"TestPropertyOrderAndNothingLost",
	"TestPropertyTestDetectsMutants",
}

// leaveOutReplicaSetTests adds notOnShardedCluster to the -skip flag if the suite runs on the sharded cluster.
func leaveOutReplicaSetTests() error {
	if flag.Parse(); !mongotest.WantsSharded() {
		return nil
	}
	var patterns []string
	if given := flag.Lookup("test.skip").Value.String(); given != "" {
		patterns = append(patterns, given)
	}
	for _, name := range notOnShardedCluster {
		patterns = append(patterns, "^"+strings.ReplaceAll(regexp.QuoteMeta(name), "/", "$/^")+"$")
	}
	return flag.Set("test.skip", strings.Join(patterns, "|"))
}
