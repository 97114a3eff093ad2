package mongotest

import (
	"slices"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// StaleReads imitates a new primary, which answers majority reads from the last commit point that it heard of. It needs a
// replica set or a router, and is safe for concurrent use.
type StaleReads struct {
	commitPoint bson.RawValue
	isActive    atomic.Bool
}

// NewStaleReads takes the current state of client's server as the commit point that a later primary will know.
func NewStaleReads(tb testing.TB, client *mongo.Client) *StaleReads {
	tb.Helper()
	reply, err := client.Database("admin").RunCommand(tb.Context(), bson.D{{Key: "ping", Value: 1}}).Raw()
	require.NoError(tb, err)
	return &StaleReads{commitPoint: reply.Lookup("$clusterTime", "clusterTime")}
}

// FailOver makes majority reads stale until the next write or linearizable read, which would advance a real commit point.
func (s *StaleReads) FailOver() { s.isActive.Store(true) }

// FailOverAfter makes p serve stale reads after each request of the named command. It applies onRequest to the first of
// those requests, and onReply to the first reply.
func (s *StaleReads) FailOverAfter(p *Proxy, command string, onRequest, onReply Action) {
	first := Once(onRequest, command)
	p.OnReply(Once(onReply, command))
	p.OnRequest(func(m *Message) Action {
		if m.Command != command {
			return s.Serve(m)
		}
		s.FailOver()
		return first(m)
	})
}

// Serve is a request hook that turns a stale read into a snapshot read at the old commit point.
func (s *StaleReads) Serve(m *Message) Action {
	level, _ := m.Request.Lookup("readConcern", "level").StringValueOK()
	if level == "linearizable" || slices.Contains([]string{"insert", "update", "delete", "findAndModify"}, m.Command) {
		s.isActive.Store(false)
	}
	if level != "majority" || !s.isActive.Load() || s.waitsForALaterCommitPoint(m) {
		return Pass
	}
	return ReadAt(m, s.commitPoint)
}

// ReadAt replaces a read with a snapshot read at the given cluster time. The request must have a read concern.
func ReadAt(m *Message, clusterTime any) Action {
	var request bson.D
	elements, _ := m.Request.Elements() // the proxy has validated the request
	for _, e := range elements {
		var value any = e.Value()
		if e.Key() == "readConcern" {
			value = bson.D{{Key: "level", Value: "snapshot"}, {Key: "atClusterTime", Value: clusterTime}}
		}
		request = append(request, bson.E{Key: e.Key(), Value: value})
	}
	return proxy.Replace(request)
}

func (s *StaleReads) waitsForALaterCommitPoint(m *Message) bool {
	var wanted, known bson.Timestamp
	wanted.T, wanted.I, _ = m.Request.Lookup("readConcern", "afterClusterTime").TimestampOK()
	known.T, known.I = s.commitPoint.Timestamp()
	return wanted.After(known)
}
