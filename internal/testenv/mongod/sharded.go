package mongod

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// ShardedConfig configures a cluster for [StartSharded].
type ShardedConfig struct {
	Binary    string   // path of mongod, with mongos next to it; defaults to the result of Find
	Shards    int      // defaults to 2
	Routers   int      // defaults to 2
	Members   int      // members of each shard; defaults to 1
	CacheGB   float64  // WiredTiger cache size of each shard member; defaults to 0.25
	ParentDir string   // parent of the data directories; defaults to os.TempDir
	Memory    bool     // without a ParentDir, keep the data in memory if there is space
	ShardArgs []string // additional arguments for each shard member
}

// ShardedCluster is a config server, shards and routers. Its balancer is stopped, so chunks move only on
// request.
type ShardedCluster struct {
	config  []*Process
	shards  [][]*Process
	routers []*Process
}

// ShardedStartTimeout is enough time for [StartSharded] on a busy machine.
const ShardedStartTimeout = 3 * time.Minute

const configSetName = "config"

// ShardName returns the name of the shard with index i, which is also the name of its replica set.
func ShardName(i int) string { return "s" + strconv.Itoa(i) }

// StartSharded starts an empty cluster and waits until it accepts writes or ctx ends.
func StartSharded(ctx context.Context, cfg ShardedConfig) (*ShardedCluster, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	router, err := findRouter(cfg.Binary)
	if err != nil {
		return nil, err
	}
	c := &ShardedCluster{shards: make([][]*Process, cfg.Shards)}
	err = runConcurrently(cfg.Shards+1, func(i int) error {
		if i == cfg.Shards {
			return c.startRouting(ctx, cfg, router)
		}
		return c.startShard(ctx, cfg, i)
	})
	if err == nil {
		err = withClient(ctx, c.routers[0].URI(), func(client *mongo.Client) error { return c.addShards(ctx, client) })
	}
	if err != nil {
		c.Stop()
		return nil, fmt.Errorf("cannot start a sharded cluster: %w", err)
	}
	return c, nil
}

func (cfg ShardedConfig) withDefaults() (_ ShardedConfig, err error) {
	if min(cfg.Shards, cfg.Routers, cfg.Members) < 0 {
		return cfg, errors.New("the numbers of shards, routers and members must not be negative")
	}
	cfg.Shards = cmp.Or(cfg.Shards, 2)
	cfg.Routers = cmp.Or(cfg.Routers, 2)
	cfg.Members = cmp.Or(cfg.Members, 1)
	if cfg.Memory && cfg.ParentDir == "" {
		cfg.ParentDir = tmpfsDir()
	}
	if cfg.Binary == "" {
		cfg.Binary, err = Find()
	}
	return cfg, err
}

// startRouting starts the config server and then the routers, which accept no connections without it.
func (c *ShardedCluster) startRouting(ctx context.Context, cfg ShardedConfig, router string) (err error) {
	c.config, err = startSet(ctx, 1, Config{
		Binary: cfg.Binary, ReplicaSet: configSetName, ParentDir: cfg.ParentDir, Args: []string{"--configsvr"},
	})
	if err != nil {
		return err
	}
	c.routers, err = startAll(ctx, cfg.Routers, Config{Binary: router, ParentDir: cfg.ParentDir, configDB: seedList(c.config)})
	return err
}

func (c *ShardedCluster) startShard(ctx context.Context, cfg ShardedConfig, i int) (err error) {
	// By default a chunk cannot return to a shard for 15 minutes, until its orphans are deleted.
	args := []string{"--shardsvr", "--setParameter", "orphanCleanupDelaySecs=0"}
	if cfg.Members == 1 { // without a secondary, a linearizable read waits for the periodic flush of the journal
		args = append(args, "--journalCommitInterval", "10")
	}
	args = append(args, cfg.ShardArgs...)
	c.shards[i], err = startSet(ctx, cfg.Members, Config{
		Binary: cfg.Binary, ReplicaSet: ShardName(i), CacheGB: cfg.CacheGB, ParentDir: cfg.ParentDir, Args: args,
	})
	return err
}

func (c *ShardedCluster) addShards(ctx context.Context, client *mongo.Client) error {
	if err := runAdmin(ctx, client, bson.D{{Key: "balancerStop", Value: 1}}); err != nil {
		return err
	}
	for _, members := range c.shards {
		if err := runAdmin(ctx, client, bson.D{{Key: "addShard", Value: seedList(members)}}); err != nil {
			return err
		}
	}
	return nil
}

// URI returns a connection string that names all routers.
func (c *ShardedCluster) URI() string {
	return "mongodb://" + strings.Join(addrsOf(c.routers), ",") + "/?" + heartbeatOption
}

// Shards returns the members of each shard, in the order of [ShardName]. The caller must not modify them.
func (c *ShardedCluster) Shards() [][]*Process { return c.shards }

// Routers returns the mongos processes. The caller must not modify the slice.
func (c *ShardedCluster) Routers() []*Process { return c.routers }

// Stop kills all processes and removes their directories. It is idempotent.
func (c *ShardedCluster) Stop() {
	var wg sync.WaitGroup
	for _, p := range slices.Concat(c.routers, c.config, slices.Concat(c.shards...)) {
		if p != nil { // nil if it failed to start
			wg.Go(p.Stop)
		}
	}
	wg.Wait()
}

// startSet starts and initiates a replica set. Like startAll, it returns the processes even with an error.
func startSet(ctx context.Context, members int, cfg Config) ([]*Process, error) {
	processes, err := startAll(ctx, members, cfg)
	if err != nil {
		return processes, err
	}
	return processes, Initiate(ctx, processes...)
}

// startAll starts n processes. It returns them even with an error, so that the caller can stop them.
func startAll(ctx context.Context, n int, cfg Config) ([]*Process, error) {
	processes := make([]*Process, n)
	return processes, runConcurrently(n, func(i int) (err error) {
		processes[i], err = Start(ctx, cfg)
		return err
	})
}

func runConcurrently(n int, run func(i int) error) error {
	errs := make([]error, n)
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() { errs[i] = run(i) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

// seedList returns the address of a replica set in the form that mongos and addShard expect.
func seedList(members []*Process) string {
	return members[0].setName + "/" + strings.Join(addrsOf(members), ",")
}
