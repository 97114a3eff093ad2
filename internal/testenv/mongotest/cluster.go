package mongotest

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// Options configures the private cluster that [Start] creates.
type Options struct {
	ReplicaSet bool
	Nodes      int      // defaults to 1; more require ReplicaSet
	CacheGB    float64  // WiredTiger cache size per node; defaults to 0.25
	Args       []string // additional arguments for each mongod
}

// Cluster is a standalone or replica set that is private to one test, which may kill, restart and pause its
// nodes. It is stopped when the test ends.
type Cluster struct {
	tb     testing.TB
	opts   Options
	nodes  []*Node
	router bool // the only node is a mongos
}

// Node is one mongod of a [Cluster], or a router of a [ShardedCluster]. Its methods fail the test on error.
type Node struct {
	c *Cluster
	p *mongod.Process
}

// Start starts a private cluster and waits until it accepts writes. It skips the test if servers come only
// from Docker or a URI, because there is then no local mongod to kill. The make targets run a test with several nodes alone.
func Start(tb testing.TB, opts Options) *Cluster {
	tb.Helper()
	deferElections(tb, opts.Nodes)
	binary := RequireMongod(tb)
	if opts.Nodes == 0 {
		opts.Nodes = 1
	}
	require.True(tb, opts.ReplicaSet || opts.Nodes == 1, "Options.Nodes above 1 requires Options.ReplicaSet")
	cfg := mongod.Config{Binary: binary, CacheGB: opts.CacheGB, Args: opts.Args}
	if opts.ReplicaSet {
		cfg.ReplicaSet = mongod.SetName
	}
	c := &Cluster{tb: tb, opts: opts, nodes: make([]*Node, opts.Nodes)}
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	errs := make([]error, opts.Nodes)
	var wg sync.WaitGroup
	for i := range c.nodes {
		wg.Go(func() {
			var p *mongod.Process
			p, errs[i] = mongod.Start(ctx, cfg)
			c.nodes[i] = &Node{c, p}
		})
	}
	wg.Wait()
	tb.Cleanup(c.stop)
	require.NoError(tb, errors.Join(errs...))
	if opts.ReplicaSet {
		require.NoError(tb, mongod.Initiate(ctx, c.processes()...))
	}
	return c
}

// RequireMongod returns the path of a local mongod, installing one if necessary. It skips the test if servers
// come only from Docker or a URI.
func RequireMongod(tb testing.TB) string {
	tb.Helper()
	binary, err := findBinary()
	if err != nil {
		Standalone(tb) // fails the test if there is no server at all
		tb.Skipf("this test needs a local mongod executable: %v", err)
	}
	return binary
}

var findBinary = sync.OnceValues(func() (string, error) { return sources().Binary(context.Background()) })

func (c *Cluster) processes() []*mongod.Process {
	processes := make([]*mongod.Process, len(c.nodes))
	for i, n := range c.nodes {
		processes[i] = n.p
	}
	return processes
}

// CheckBeforeStop is called, if not nil, before a shared server or single-node cluster started by this
// process is stopped. An error fails the test or the test run.
var CheckBeforeStop func(uri string) error

func (c *Cluster) stop() {
	singleNode := len(c.nodes) == 1 // members of a larger set keep cursors open on each other
	if CheckBeforeStop != nil && singleNode && !slices.ContainsFunc(c.nodes, func(n *Node) bool { return n == nil || n.p == nil }) {
		if err := CheckBeforeStop(c.URI()); err != nil {
			c.tb.Errorf("server check at the end of the test failed: %v", err)
		}
	}
	var wg sync.WaitGroup
	for _, n := range c.nodes {
		if n.p != nil {
			wg.Go(n.p.Stop)
		}
	}
	wg.Wait()
}

// URI returns a connection string for the whole cluster.
func (c *Cluster) URI() string {
	if c.opts.ReplicaSet {
		return mongod.SetURI(c.processes()...)
	}
	return c.nodes[0].URI()
}

// Client returns a client for the whole cluster, with opts applied in order after the URI. The client is
// disconnected when the test ends.
func (c *Cluster) Client(opts ...*options.ClientOptions) *mongo.Client {
	c.tb.Helper()
	return Connect(c.tb, c.URI(), opts...)
}

// Node returns the node with index i.
func (c *Cluster) Node(i int) *Node { return c.nodes[i] }

// Nodes returns all nodes.
func (c *Cluster) Nodes() []*Node { return append([]*Node(nil), c.nodes...) }

// Primary waits until a node is primary and returns that node. For a standalone, it returns the only node.
func (c *Cluster) Primary() *Node {
	c.tb.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	i, err := mongod.WaitPrimary(ctx, c.processes()...)
	require.NoError(c.tb, err)
	return c.nodes[i]
}

// Addr returns the node's host:port, which does not change across Kill and Restart.
func (n *Node) Addr() string { return n.p.Addr() }

// URI returns a connection string for a direct connection to this node.
func (n *Node) URI() string { return n.p.URI() }

// Client returns a client connected directly to this node, with opts applied in order after the URI. The
// client is disconnected when the test ends.
func (n *Node) Client(opts ...*options.ClientOptions) *mongo.Client {
	n.c.tb.Helper()
	return Connect(n.c.tb, n.URI(), opts...)
}

// Server returns the node as a [Server], for fixtures that take one.
func (n *Node) Server() *Server {
	server := &Server{uri: n.URI(), sharded: n.c.router}
	n.c.tb.Cleanup(server.Stop)
	return server
}

// Kill sends SIGKILL and waits for the node to exit.
func (n *Node) Kill() {
	n.c.tb.Helper()
	require.NoError(n.c.tb, n.p.Kill())
}

// Restart kills the node if it is running, starts it on the same port and data, and waits until it accepts
// commands. In a single-node cluster, it also waits until the node accepts writes.
func (n *Node) Restart() {
	n.c.tb.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	require.NoError(n.c.tb, n.p.Restart(ctx))
	if len(n.c.nodes) == 1 {
		require.NoError(n.c.tb, mongod.WaitWritable(ctx, n.URI()))
	}
}

// Pause suspends the node with SIGSTOP. Its connections stay open but get no replies.
func (n *Node) Pause() {
	n.c.tb.Helper()
	require.NoError(n.c.tb, n.p.Pause())
}

// Resume continues a paused node with SIGCONT.
func (n *Node) Resume() {
	n.c.tb.Helper()
	require.NoError(n.c.tb, n.p.Resume())
}

// Log returns the contents of the node's log file.
func (n *Node) Log() string {
	n.c.tb.Helper()
	log, err := n.p.Log()
	require.NoError(n.c.tb, err)
	return log
}
