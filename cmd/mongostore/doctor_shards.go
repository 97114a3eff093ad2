package main

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/shardkey"
)

const catalogAdvice = "connect as a user who also has the read role on the config database"

// checkShardsAvailable sends a query to each shard, and skips the remaining checks if a shard does not answer. The queries go through the
// router, because the shards may not accept direct connections from this machine or this user.
func checkShardsAvailable(ctx context.Context, x *checkup) error {
	if err := x.readCluster(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	// probeShards queries only the shards that hold data of the stores, so also send dbStats, which reaches every shard. From MongoDB 7.0, a
	// router reports any shard's error in dbStats as OperationFailed, which hides whether the shard is down. If dbStats fails, the error of
	// listDatabases therefore decides, because that command keeps the shard's error code.
	listNames := bson.D{{Key: "listDatabases", Value: 1}, {Key: "nameOnly", Value: true}}
	stats := make(chan error, 1)
	list := make(chan error, 1)
	go func() { stats <- x.database.RunCommand(ctx, bson.D{{Key: "dbStats", Value: 1}}).Err() }()
	go func() { list <- x.database.Client().Database("admin").RunCommand(ctx, listNames).Err() }()
	silent, probeErr := x.probeShards(func(p shardkey.Probe) error {
		coll := x.database.Collection(p.Collection, options.Collection().SetReadPreference(readpref.Primary()))
		_, err := coll.Find(ctx, p.Filter) // nothing matches, so no cursor stays open
		return err
	})
	statsErr := <-stats
	for _, shard := range silent {
		x.reportUnavailable("shard " + shard)
	}
	switch {
	case len(silent) > 0:
	case isShardUnavailable(statsErr), statsErr != nil && isShardUnavailable(<-list):
		x.reportUnavailable(x.describeUnprobedShard())
	default:
		return cmp.Or(probeErr, statsErr)
	}
	return nil
}

// readCluster sets x.cluster from the sharding catalog in the config database. It adds a finding instead if the user may not read that
// database, or if the config servers do not answer.
func (x *checkup) readCluster(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	var names []string
	for _, c := range x.shardableCollections() {
		names = append(names, c.name)
	}
	x.cluster, err = shardkey.ReadCluster(ctx, x.database, names)
	switch {
	case shardkey.IsForbidden(err):
		x.noteUnchecked("this user may not read the config database, so an unavailable shard cannot be named", catalogAdvice)
	case isShardUnavailable(err):
		x.skipRemainingChecks = true
		x.addFinding(severityBad, "the config servers did not answer within 5 s; the remaining checks were skipped",
			"start their members, and check that they have a primary")
	default:
		return err
	}
	return nil
}

func (x *checkup) reportUnavailable(shard string) {
	x.skipRemainingChecks = true
	x.addFinding(severityBad, shard+" did not answer within 5 s, so calls that need it fail or hang; the remaining checks were skipped",
		"start or resume its members, and check that it has a primary that the routers can reach; sh.status() lists the members")
}

// describeUnprobedShard names the shards that probeShards does not query. If some shard is unavailable although all queried shards have
// answered, it must be one of those.
func (x *checkup) describeUnprobedShard() string {
	var candidates []string
	if x.cluster != nil {
		candidates = slices.DeleteFunc(slices.Clone(x.cluster.Shards), x.cluster.HasProbe)
	}
	if len(candidates) == 0 {
		return "a shard"
	}
	return "shard " + strings.Join(candidates, " or ")
}

// probeShards calls the function send concurrently for each shardkey.Probe, which is a query that reaches exactly one shard. It returns the
// shards that did not answer, and the first error of any other kind.
func (x *checkup) probeShards(send func(shardkey.Probe) error) (silent []string, err error) {
	if x.cluster == nil {
		return nil, nil
	}
	errs := make([]error, len(x.cluster.Probes))
	var wg sync.WaitGroup
	for i, p := range x.cluster.Probes {
		wg.Go(func() { errs[i] = send(p) })
	}
	wg.Wait()
	for i, probeErr := range errs {
		if isShardUnavailable(probeErr) {
			silent = append(silent, x.cluster.Probes[i].Shard)
		} else if err == nil {
			err = probeErr
		}
	}
	return silent, err
}

// unavailableCodes are the codes with which a router reports a shard that is unreachable, has no primary, is
// shutting down, or did not answer in time.
var unavailableCodes = []int{6, 7, 50, 64, 89, 91, 133, 189, 202, 262, 407, 9001, 10107, 11600, 11602, 13435, 13436}

func isShardUnavailable(err error) bool {
	return mongo.IsTimeout(err) || mongox.HasCode(err, unavailableCodes...)
}

// matchNothingOnAllShards is a filter that matches no document, because no _id is a boolean. It is a range, so with a hashed shard key the
// router must send it to all shards.
var matchNothingOnAllShards = bson.D{{Key: "_id", Value: bson.D{{Key: "$gte", Value: false}, {Key: "$lte", Value: true}}}}

// checkMajorityOfEachShard sends a no-op update to each shard, because each has its own majority.
func checkMajorityOfEachShard(ctx context.Context, x *checkup) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	update := bson.D{{Key: "$set", Value: bson.D{{Key: "version", Value: 0}}}}
	majority := options.Collection().SetWriteConcern(writeconcern.Majority())
	if x.cluster == nil {
		switch _, err := x.database.Collection(x.probedCollection(), majority).UpdateMany(ctx, matchNothingOnAllShards, update); {
		case isShardUnavailable(err):
			x.reportNoMajority("a shard")
		case err != nil:
			return err
		default:
			x.noteUnchecked("a majority acknowledged a write, but it may not have reached every shard", catalogAdvice)
		}
		return nil
	}
	silent, err := x.probeShards(func(p shardkey.Probe) error {
		_, err := x.database.Collection(p.Collection, majority).UpdateOne(ctx, p.Filter, update)
		return err
	})
	for _, shard := range silent {
		x.reportNoMajority("shard " + shard)
	}
	return err
}

func (x *checkup) reportNoMajority(shard string) {
	x.addFinding(severityBad, "a majority of "+shard+" did not acknowledge a write within 5 s, so every commit on it hangs",
		"start its unreachable members, and check the replication lag of the others")
}
