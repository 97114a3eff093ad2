package mongox_test

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/mongox"
)

func TestInvalidURIReasonHidesPasswords(t *testing.T) {
	t.Parallel()
	reason := errors.New("the reason")
	for _, open := range []string{"", "mongo://host", "mongodb://host:99999", "mongodb://a,b:27017/x?tls=maybe"} {
		require.Contains(t, mongox.InvalidURIReason(open, reason), "the reason", open)
	}
	for _, secret := range []string{
		"mongodb://ann:pw@host", "mongodb://ann:pw", "mongodb://ann%40b:27017", "mongodb://host/?authMechanism=PLAIN", "mongodb://host/?tlsCertificateKeyFilePassword=pw", "mongodb:/ann:pw@host",
	} {
		require.NotContains(t, mongox.InvalidURIReason(secret, reason), "the reason", secret)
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
