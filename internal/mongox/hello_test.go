package mongox

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
)

func TestRead(t *testing.T) {
	t.Parallel()
	sessions := bson.E{Key: "logicalSessionTimeoutMinutes", Value: 30}
	for name, c := range map[string]struct {
		reply bson.D
		want  ServerInfo
	}{
		"a standalone":                  {bson.D{{Key: "isWritablePrimary", Value: true}, sessions}, ServerInfo{Standalone: true, Sessions: true}},
		"a member":                      {bson.D{{Key: "setName", Value: "rs0"}, sessions}, ServerInfo{Sessions: true}},
		"of a set that is not there":    {bson.D{{Key: "isreplicaset", Value: true}, sessions}, ServerInfo{Sessions: true}},
		"a router":                      {bson.D{{Key: "msg", Value: "isdbgrid"}, sessions}, ServerInfo{Router: true, Sessions: true}},
		"one that is like a member":     {bson.D{{Key: "setName", Value: "rs0"}}, ServerInfo{}},
		"one that says next to nothing": {bson.D{{Key: "ok", Value: 1}}, ServerInfo{Standalone: true}},
	} {
		raw, err := bson.Marshal(c.reply)
		require.NoError(t, err)
		require.Equal(t, c.want, parseHello(raw), name)
	}
}
