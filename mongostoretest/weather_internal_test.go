package mongostoretest

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestProxiedURIKeepsCredentialsAndOptions(t *testing.T) {
	t.Parallel()
	const added = "directConnection=true&heartbeatFrequencyMS=500&retryWrites=false"
	for uri, want := range map[string]string{
		"mongodb://127.0.0.1:27017":                                "mongodb://here:1/?" + added,
		"mongodb://a:1,b:2/?replicaSet=rs0&compressors=zstd":       "mongodb://here:1/?" + added,
		"mongodb://me:p%40ss@a:1/db?authSource=x&RetryWrites=true": "mongodb://me:p%40ss@here:1/db?authSource=x&" + added,
	} {
		require.Equal(t, want, proxiedURI(uri, "here:1"), uri)
	}
}
