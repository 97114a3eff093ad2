package mongox_test

import (
	"fmt"
	"net"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
)

func TestInvalidURIReasonNamesTheCauseWithoutThePassword(t *testing.T) {
	t.Parallel()
	for uri, want := range map[string]string{
		"":                               "must start with mongodb://",
		"mongodb:/ann:zq7@127.0.0.1":     "must start with mongodb://",
		"mongodb://ann:zq7":              "USER:PASSWORD@HOST:PORT",
		"mongodb://ann:zq7%40[::1]:1":    "port",
		"mongodb://ann:%zq7@127.0.0.1":   "percent-encode",
		"mongodb://127.0.0.1/?tls=maybe": "invalid value for tls",
		"mongodb://ann:zq7@127.0.0.1/?tlsCAFile=/absent/ca.pem":                                   "read the TLS CA file: no such file",
		"mongodb://ann:zq7@127.0.0.1/?maxPoolSize=zq7":                                            "invalid value for maxPoolSize",
		"mongodb://ann:zq7@127.0.0.1/?tlsCAFile=zq7@127.0.0.1":                                    "read the TLS CA file",
		"mongodb://127.0.0.1/?tlsCertificateKeyFilePassword=%zq7":                                 "tlsCertificateKeyFilePassword",
		"mongodb://127.0.0.1/?authMechanismProperties=AWS_SESSION_TOKENzq7":                       "authMechanismProperties",
		"mongodb://127.0.0.1/?authMechanism=MONGODB-OIDC&authMechanismProperties=ENVIRONMENT:zq7": "authMechanismProperties",
	} {
		err := options.Client().ApplyURI(uri).Validate() // only parses
		require.Error(t, err, uri)
		reason := mongox.InvalidURIReason(uri, err)
		assert.Contains(t, reason, want, uri)
		require.NotContains(t, reason, "zq", uri)
	}
}

func TestInvalidURIReasonOmitsTheNumbersThatTheDriverPrints(t *testing.T) {
	t.Parallel()
	const uri = "mongodb://127.0.0.1/?maxPoolSize=1&minPoolSize=987654"
	reason := mongox.InvalidURIReason(uri, options.Client().ApplyURI(uri).Validate())
	require.Contains(t, reason, "minPoolSize")
	require.NotContains(t, reason, "987654")
}

func TestFailedSRVLookupIsExplained(t *testing.T) {
	t.Parallel()
	err := fmt.Errorf("error parsing uri: %w", &net.DNSError{Name: "_mongodb._tcp.db.invalid", Err: "no such host"})
	require.Contains(t, mongox.InvalidURIReason("mongodb+srv://ann:pw@db.invalid", err), "failed (no such host); check the host name")
	for _, password := range []string{"p@db.invalid/x", "p@db.invalid/?k=v"} {
		reason := mongox.InvalidURIReason("mongodb+srv://ann:"+password+"@localhost", err)
		require.Contains(t, reason, "percent-encode")
		require.NotContains(t, reason, "db.invalid")
	}
}

func TestURIDatabase(t *testing.T) {
	t.Parallel()
	for uri, want := range map[string]string{
		"": "", "mongodb://h": "", "mongodb://h/": "", "mongodb://h/admin": "", "mongodb://h/shop": "shop", "mongodb://a:b@h,i/sh%6Fp?tls=true": "shop", "mongodb+srv://h/shop": "shop", "mongodb://h/%zz": "",
	} {
		require.Equal(t, want, mongox.URIDatabase(uri), uri)
	}
}

func TestServerErrorIsHiddenOnlyIfItQuotesPartOfAPassword(t *testing.T) {
	t.Parallel()
	err := mongo.CommandError{Code: 73, Message: "invalid db name: tail@db.invalid"}
	require.NotContains(t, mongox.HideAmbiguousHost("mongodb://ann:p@localhost/tail@db.invalid", err).Error(), "tail")
	var wrapped mongo.CommandError
	require.ErrorAs(t, mongox.HideAmbiguousHost("mongodb://ann:p@localhost/tail@db.invalid", err), &wrapped)
	require.Equal(t, mongo.CommandError{Code: 73}, wrapped)
	require.Equal(t, err, mongox.HideAmbiguousHost("mongodb://ann:p@localhost/?appName=a@b", err))
}
