package sharded_test

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// testMissingSeqBlock checks the warning of Setup and Shard, and doctor's note. Its parts run in turn, because one sets a fail point.
func testMissingSeqBlock(t *testing.T, doctor doctorProgram) {
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Shards: 1, Routers: 1})
	for name, test := range map[string]func(*testing.T, *seqWarningFixture){
		"once sharded":      seqWarningOnceSharded,
		"with SeqBlock":     noSeqWarningWithSeqBlock,
		"unknown Config":    noSeqWarningForUnknownConfig,
		"queue":             noSeqWarningForQueue,
		"forbidden catalog": noSeqWarningWithoutCatalog,
	} {
		t.Run(name, func(t *testing.T) {
			test(t, &seqWarningFixture{doctor: doctor, cluster: cluster, db: cluster.Database(0)})
		})
	}
}

type seqWarningFixture struct {
	doctor  doctorProgram
	cluster *mongotest.ShardedCluster
	db      string
	log     mongotest.LogBuffer
}

func (f *seqWarningFixture) open(t *testing.T, seqBlock int) *mongostore.Store {
	t.Helper()
	logger := slog.New(slog.NewTextHandler(&f.log, &slog.HandlerOptions{Level: slog.LevelWarn}))
	cfg := mongostore.Config{Database: f.db, SeqBlock: seqBlock, Logger: logger, OpTimeout: mongotest.Timeout}
	store, err := mongostore.New(f.cluster.Client(), cfg)
	require.NoError(t, err)
	return store
}

// report runs doctor, which must exit with 0.
func (f *seqWarningFixture) report(t *testing.T) doctorReport {
	t.Helper()
	return f.doctor.run(t, f.cluster, f.db, 0)
}

func (f *seqWarningFixture) requireOneWarning(t *testing.T) {
	t.Helper()
	require.Regexp(t, `^.*stop all processes.*SeqBlock.*only within each execution.*collection=executions\n$`, f.log.String())
	f.log.Reset()
}

func seqWarningOnceSharded(t *testing.T, f *seqWarningFixture) {
	store := f.open(t, 0)
	require.NoError(t, store.Setup(t.Context()))
	require.Empty(t, f.log.String(), "the store is only behind a router")
	require.NotContains(t, f.report(t), "seq-block note")

	for range 2 {
		require.NoError(t, store.Shard(t.Context(), mongostore.ShardOptions{}))
		f.requireOneWarning(t)
	}
	require.NoError(t, f.open(t, 1).Setup(t.Context()))
	f.requireOneWarning(t)
	report := f.report(t)
	require.Contains(t, report["seq-block note"], "Config.SeqBlock is not above 1")
	require.Contains(t, report, "settings ok")
}

func noSeqWarningWithSeqBlock(t *testing.T, f *seqWarningFixture) {
	require.NoError(t, f.open(t, 1000).Shard(t.Context(), mongostore.ShardOptions{}))
	require.NoError(t, f.open(t, 2).Setup(t.Context()))
	require.Empty(t, f.log.String())
	report := f.report(t)
	require.Contains(t, report, "seq-block ok")
	require.Contains(t, report, "settings ok", "blocks of different sizes are no mismatch")
}

func noSeqWarningForUnknownConfig(t *testing.T, f *seqWarningFixture) {
	require.NoError(t, f.open(t, 0).Shard(admin.KeepStoredSettings(t.Context()), mongostore.ShardOptions{}))
	require.Empty(t, f.log.String(), "the command's Config is not the application's")
	require.Contains(t, f.report(t)["seq-block note"], "check skipped")

	_, err := f.cluster.Client().Database(f.db).Collection("counters").InsertOne(t.Context(), bson.M{"_id": "settings", "seq_blocks": "x"})
	require.NoError(t, err)
	report := f.report(t)
	require.Contains(t, report["seq-block note"], "check skipped")
	require.Contains(t, report, "settings ok", "the other settings stay readable")
}

func noSeqWarningForQueue(t *testing.T, f *seqWarningFixture) {
	e, err := flow.New(f.open(t, 0), flow.Options{})
	require.NoError(t, err)
	require.NoError(t, e.Shard(t.Context()))
	require.NoError(t, e.Setup(t.Context()))
	require.Empty(t, f.log.String())
	for finding := range f.report(t) {
		require.NotContains(t, finding, "seq-block")
	}
}

func noSeqWarningWithoutCatalog(t *testing.T, f *seqWarningFixture) {
	f.cluster.ShardCollection(f.db, "executions", doctorHashedID)
	mongotest.FailCommand(t, f.cluster.Client(), mongotest.FailPoint{
		Commands: []string{"find"}, Namespace: "config.collections", ErrorCode: mongox.CodeUnauthorized,
	})
	require.NoError(t, f.open(t, 0).Setup(t.Context()))
	require.Empty(t, f.log.String())
	require.Contains(t, f.report(t)["seq-block note"], "check skipped: cannot read the config database")
}
