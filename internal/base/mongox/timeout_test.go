package mongox_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
)

func TestClientTimeout(t *testing.T) {
	t.Parallel()
	for want, opts := range map[time.Duration]*options.ClientOptions{
		0:           options.Client(),
		time.Second: options.Client().SetTimeout(time.Second),
		time.Minute: options.Client().ApplyURI("mongodb://127.0.0.1:1/?timeoutMS=60000"),
	} {
		client, err := mongo.Connect(opts)
		require.NoError(t, err)
		require.Equal(t, want, mongox.ClientTimeout(client))
		require.NoError(t, client.Disconnect(t.Context()))
	}
	require.Zero(t, mongox.ClientTimeout(&mongo.Client{}))
}
