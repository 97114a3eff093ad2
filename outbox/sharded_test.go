package outbox_test

import (
	"flag"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/storage/indexes"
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
		b.createBusiness(t) // a transaction over several shards cannot create a collection
	}
	require.NoError(t, b.store.Setup(t.Context()))
}

// createBusiness creates the application's collection, unless it exists.
func (b *bundle) createBusiness(t testing.TB) {
	t.Helper()
	require.NoError(t, indexes.CreateCollection(t.Context(), b.business()))
}

// through returns client options that send every command through proxy. A client of several routers would bypass it.
func (b *bundle) through(t testing.TB, proxy *mongotest.Proxy) *options.ClientOptions {
	t.Helper()
	if mongotest.WantsSharded() {
		return mongotest.Through(proxy).SetHosts([]string{b.server.Addr(t)})
	}
	return mongotest.Through(proxy)
}

// cutKeyQueueReads fails the reads of a key's queue, which are finds behind a router.
func cutKeyQueueReads(m *mongotest.Message) mongotest.Action {
	if isKeyQueueRead(m) {
		return mongotest.Cut
	}
	return mongotest.Pass
}

func cutFirstKeyQueueRead() mongotest.Hook {
	var done atomic.Bool
	return func(m *mongotest.Message) mongotest.Action {
		if isKeyQueueRead(m) && !done.Swap(true) {
			return mongotest.Cut
		}
		return mongotest.Pass
	}
}

func isKeyQueueRead(m *mongotest.Message) bool {
	return m.Command == "aggregate" || !m.Request.Lookup("filter", "waiting_lane", "$in").IsZero()
}

// notOnShardedCluster lists the tests that a run on the sharded cluster leaves out. All others must pass there.
var notOnShardedCluster = []string{
	// These bring their own servers, so they would only repeat the ordinary run.
	"TestAStandaloneServerHasNoTransactions",
	"TestAnEventIsNotDeliveredBeforeTheMajorityHasIt",
	"TestAppendOf20000EventsSendsFewCommands",
	"TestBusProcessesThatAreKilled",
	"TestCallsLargerThan16MiB",
	"TestClaimSeesAPredecessorThatReturnsToWaitingDuringItsRead",
	"TestClaimWorksOnAStandaloneServer",
	"TestClientTimeoutAppliesToAFrozenServer",
	"TestNoAbortAfterCommitOnMongos/the_commit_is_rejected",
	"TestPropertyOrderBehindARouter",
	"TestRejectedCommit",
	"TestRejectedRetryOfAnAppliedWriteSucceeds",
	"TestServerErrorsInATransaction",
	"TestSlowCommitSucceeds",
	"TestStandalone",
	"TestTransactionSupportIsCheckedFirst/CallbackDoesNotRunOnAStandalone",
	"TestUninitiatedReplicaSetIsNotAStandalone",
	"TestUnsentCommitIsNotAnUnknownOutcome",
	"TestWriteConcernErrorIsNotAcknowledged",
	"FuzzCursorsOfList",
	"FuzzOutboxToleratesDamagedDocuments",
	// These count a replica set's commands or indexes.
	"TestCommands/ClaimAndComplete",
	"TestCommands/LeaseAndDeadLetterMethods",
	"TestSetup/CreatesCollectionsAndIndexesIdempotently",
	// Behind a router, Transaction cannot tell its own transient errors from another client's, and retries all.
	"TestASlowServer/DoesNotRepeatATransactionForAnotherClientsConflict",
	"TestTransactionRetries/ConflictOfAnotherClientIsNotRetried",
	"TestTransactionRetries/NetworkErrorOfAnotherClientHasLimitedRetries",
	// Behind a router, no abort follows a commit that never arrived, so the transaction stays open for a minute.
	"TestCancelDuringSlowCommit/commit_never_arrived",
	"TestContextEndsDuringCommit/connection_closed",
	"TestContextEndsDuringCommit/connection_closed#01",
	"TestContextEndsDuringCommit/request_dropped",
	"TestContextEndsDuringCommit/request_dropped#01",
	// Behind a router, a claim makes no snapshot read.
	"TestClaimShortensAReadWhoseSnapshotIsGone",
	// Behind a router, only the cursor for notifications shows the size of the pool.
	"TestTransactionsQueueBeforeTheyBegin",
	// These store values that a shard key cannot have.
	"TestDamaged/DamagedWaitingDeliveryDoesNotBlockItsKey",
	"TestDamaged/UnreadableDeliveryIsDeadLetteredImmediately",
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
