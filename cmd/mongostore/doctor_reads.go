package main

import (
	"context"
	"fmt"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/shardkey"
)

// maxLinearizableReadDelay is the longest delay that doctor accepts. It is half of MongoDB's default journalCommitInterval, so that a read
// that waits for the next flush of the journal clearly exceeds it.
const maxLinearizableReadDelay = 50 * time.Millisecond

const journalIntervalAdvice = "if the shard has one member, start it with --journalCommitInterval 10 " +
	"(storage.journal.commitIntervalMs); otherwise check the latency between its members"

// checkLinearizableReads finds shards on which Store.Load is slow. On an idle shard whose replica set has one member, a linearizable read
// waits for the periodic flush of the journal. The check times such reads instead of reading the server's flush interval, which would need
// a cluster privilege. It reports only notes, because slow reads break no guarantee. It can miss the delay while the shard receives
// writes.
func checkLinearizableReads(ctx context.Context, x *checkup) error {
	probes := []shardkey.Probe{{Collection: x.probedCollection(), Filter: matchNothingOnAllShards}}
	if x.cluster != nil && len(x.cluster.Probes) > 0 {
		probes = x.cluster.Probes
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	delays := make([]time.Duration, len(probes))
	errs := make([]error, len(probes))
	wait.RunConcurrently(len(probes), func(i int) { delays[i], errs[i] = x.measureLinearizableReadDelay(ctx, probes[i]) })
	for i, p := range probes {
		shard := "a shard"
		if p.Shard != "" {
			shard = "shard " + p.Shard
		}
		switch {
		case errs[i] != nil:
			failure := x.toExitError(errs[i])
			x.skipCheck("a read on "+shard+" failed: "+failure.problem, failure.suggestedFix)
		case delays[i] > maxLinearizableReadDelay:
			problem := fmt.Sprintf("a linearizable read on %s waits %d ms, which slows loads and workflows", shard, delays[i].Milliseconds())
			x.addFinding(severityNote, problem, journalIntervalAdvice)
		}
	}
	return nil
}

// measureLinearizableReadDelay returns how much longer the fastest linearizable read takes than the fastest local one,
// so that neither a slow network nor one stall causes a finding.
func (x *checkup) measureLinearizableReadDelay(ctx context.Context, p shardkey.Probe) (time.Duration, error) {
	local, err := x.timeFastestRead(ctx, p, readconcern.Local())
	if err != nil {
		return 0, err
	}
	linearizable, err := x.timeFastestRead(ctx, p, readconcern.Linearizable())
	return linearizable - local, err
}

// timeFastestRead returns the shortest time of several reads. It ignores the first read, which may happen to begin just before a flush of
// the journal, and would then hide the delay. Each later read begins just after a flush, and so waits for the whole interval.
func (x *checkup) timeFastestRead(ctx context.Context, p shardkey.Probe, level *readconcern.ReadConcern) (time.Duration, error) {
	const reads = 4
	coll := x.database.Collection(p.Collection, options.Collection().SetReadPreference(readpref.Primary()).SetReadConcern(level))
	fastest := time.Duration(math.MaxInt64)
	for i := range reads {
		start := x.now()
		if _, err := coll.Find(ctx, p.Filter); err != nil { // nothing matches, so no cursor stays open
			return 0, err
		}
		if i > 0 {
			fastest = min(fastest, x.now().Sub(start))
		}
	}
	return fastest, nil
}
