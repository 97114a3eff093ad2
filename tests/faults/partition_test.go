package faults_test

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// proxiedSet is a three-member replica set whose members reach each other through proxies, so that one can be
// partitioned from the others. Clients bypass the proxies and can reach both sides.
type proxiedSet struct {
	*mongotest.Cluster
	proxies     []*mongotest.Proxy
	memberAddrs map[string]string // member address by proxy address
}

// electionTimeout is how long a partitioned primary remains primary.
const electionTimeout = 6 * time.Second

func startProxiedSet(t *testing.T) *proxiedSet {
	t.Helper()
	plain := []string{"--networkMessageCompressors", "disabled"} // the proxies must be able to parse the traffic
	m := &proxiedSet{Cluster: mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 3, Args: plain}), memberAddrs: map[string]string{}}
	hosts := make([]string, 0, 3)
	for _, n := range m.Nodes() {
		p := mongotest.NewProxy(t, n.Addr())
		m.proxies, hosts, m.memberAddrs[p.Addr()] = append(m.proxies, p), append(hosts, p.Addr()), n.Addr()
	}
	admin := m.Primary().Client().Database("admin")
	var reply struct{ Config bson.D }
	require.NoError(t, admin.RunCommand(t.Context(), bson.D{{Key: "replSetGetConfig", Value: 1}}).Decode(&reply))
	force := bson.D{{Key: "replSetReconfig", Value: withHosts(reply.Config, hosts)}, {Key: "force", Value: true}} // force allows changing all hosts at once
	require.NoError(t, admin.RunCommand(t.Context(), force).Err())
	m.waitHealthy(t)
	return m
}

// withHosts updates a replica set configuration to use the given hosts and electionTimeout.
func withHosts(config bson.D, hosts []string) bson.D {
	for i, e := range config {
		switch e.Key {
		case "version":
			config[i].Value = e.Value.(int32) + 1
		case "members":
			for n, member := range e.Value.(bson.A) {
				setField(member.(bson.D), "host", hosts[n])
			}
		case "settings":
			setField(e.Value.(bson.D), "electionTimeoutMillis", electionTimeout.Milliseconds())
		}
	}
	return config
}

func setField(doc bson.D, key string, v any) {
	for i := range doc {
		if doc[i].Key == key {
			doc[i].Value = v
		}
	}
}

func (m *proxiedSet) waitHealthy(t *testing.T) {
	t.Helper()
	waitAllHealthy(t, m.Cluster)
}

func waitAllHealthy(t *testing.T, cluster *mongotest.Cluster) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for _, n := range cluster.Nodes() {
		require.NoError(t, mongod.WaitMember(ctx, n.URI()))
	}
	cluster.Primary()
}

// index returns the position of n among the members, or -1.
func (m *proxiedSet) index(n *mongotest.Node) int {
	for i, other := range m.Nodes() {
		if other == n {
			return i
		}
	}
	return -1
}

// partition blocks all traffic to a member, as well as its outgoing heartbeats and vote requests. heal ends
// the partition.
func (m *proxiedSet) partition(member int) (heal func()) {
	isFromMember := func(msg *mongotest.Message) bool {
		switch msg.Command {
		case "replSetHeartbeat":
			seed, _ := msg.Request.Lookup("from").StringValueOK()
			return seed == m.proxies[member].Addr()
		case "replSetRequestVotes":
			candidate, _ := msg.Request.Lookup("candidateIndex").AsInt64OK()
			return candidate == int64(member)
		}
		return false
	}
	for i, p := range m.proxies {
		hook := func(msg *mongotest.Message) mongotest.Action {
			if i == member || isFromMember(msg) {
				return mongotest.Cut
			}
			return mongotest.Pass
		}
		p.OnRequest(hook)
		p.OnReply(hook) // also cut replies to requests in flight
		if i == member {
			p.Refuse(true)
			p.CutAll()
		}
	}
	return func() {
		for _, p := range m.proxies {
			p.OnRequest(nil)
			p.OnReply(nil)
			p.Refuse(false)
		}
	}
}

// client returns a replica set client that bypasses the proxies.
func (m *proxiedSet) client(t *testing.T, opts ...*options.ClientOptions) *mongo.Client {
	t.Helper()
	var hosts []string
	for _, p := range m.proxies {
		hosts = append(hosts, p.Addr())
	}
	uri := fmt.Sprintf("mongodb://%s/?replicaSet=%s", strings.Join(hosts, ","), mongod.SetName)
	return mongotest.Connect(t, uri, append([]*options.ClientOptions{options.Client().SetDialer(bypassDialer(m.memberAddrs))}, opts...)...)
}

// bypassDialer maps proxy addresses to member addresses and dials the member.
type bypassDialer map[string]string

func (a bypassDialer) DialContext(ctx context.Context, network, addr string) (net.Conn, error) {
	var dialer net.Dialer
	if member, ok := a[addr]; ok {
		addr = member
	}
	return dialer.DialContext(ctx, network, addr)
}

// pinnedDialer connects a client to a single member, so that the client cannot discover a new primary.
type pinnedDialer struct {
	mu    sync.Mutex
	addr  string
	conns []net.Conn
}

func (p *pinnedDialer) DialContext(ctx context.Context, network, _ string) (net.Conn, error) {
	p.mu.Lock()
	addr := p.addr
	p.mu.Unlock()
	var dialer net.Dialer
	conn, err := dialer.DialContext(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if addr != p.addr {
		_ = conn.Close() // pinTo was called during the dial
		return nil, net.ErrClosed
	}
	p.conns = append(p.conns, conn)
	return conn, nil
}

// pinTo switches to member n and closes the connections to the previous member.
func (p *pinnedDialer) pinTo(n *mongotest.Node) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.addr == n.Addr() {
		return
	}
	p.addr = n.Addr()
	for _, c := range p.conns {
		_ = c.Close()
	}
	p.conns = nil
}

func (p *pinnedDialer) client(t *testing.T, opts ...*options.ClientOptions) *mongo.Client {
	t.Helper()
	const uri = "mongodb://one.invalid/?directConnection=true"
	return mongotest.Connect(t, uri, append([]*options.ClientOptions{options.Client().SetDialer(p)}, opts...)...)
}
