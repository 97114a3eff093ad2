package mongox

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
)

func TestParseHello(t *testing.T) {
	t.Parallel()
	sessions := bson.E{Key: "logicalSessionTimeoutMinutes", Value: 30}
	for name, c := range map[string]struct {
		reply bson.D
		want  ServerInfo
	}{
		"a standalone":              {bson.D{{Key: "isWritablePrimary", Value: true}, sessions}, ServerInfo{Standalone: true, SupportsSessions: true}},
		"a member":                  {bson.D{{Key: "setName", Value: "rs0"}, sessions}, ServerInfo{SupportsSessions: true}},
		"an uninitiated member":     {bson.D{{Key: "isreplicaset", Value: true}, sessions}, ServerInfo{SupportsSessions: true}},
		"a router":                  {bson.D{{Key: "msg", Value: "isdbgrid"}, sessions}, ServerInfo{Router: true, SupportsSessions: true}},
		"a member without sessions": {bson.D{{Key: "setName", Value: "rs0"}}, ServerInfo{}},
		"a minimal reply":           {bson.D{{Key: "ok", Value: 1}}, ServerInfo{Standalone: true}},
	} {
		raw, err := bson.Marshal(c.reply)
		require.NoError(t, err)
		require.Equal(t, c.want, parseHelloReply(raw), name)
	}
}
