// Package storetest creates stores and engines whose timeouts and leases outlast the stalls of a busy machine. A test of a
// timeout sets a short one itself. These helpers are not in mongotest, because the stores' internal tests import that package.
package storetest

import (
	"cmp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// lease stays below a minute, because longer leases are claimed with other commands than the default; see
// document.IsLongLease.
const lease = 55 * time.Second

// New is mongostore.New, except that OpTimeout and OutcomeTimeout default to [mongotest.Timeout]. A claim gets all of
// OpTimeout, because it returns fewer leases if its poll or its write times out.
func New(tb testing.TB, client *mongo.Client, cfg mongostore.Config) *mongostore.Store {
	tb.Helper()
	cfg.OpTimeout = cmp.Or(cfg.OpTimeout, mongotest.Timeout)
	cfg.OutcomeTimeout = cmp.Or(cfg.OutcomeTimeout, mongotest.Timeout)
	store, err := mongostore.New(client, cfg)
	require.NoError(tb, err)
	admin.ForStore(store).ExtendClaimTimeout()
	return store
}

// NewEngine is flow.New, except that LeaseFor defaults to 55 s, and a claim gets all of OpTimeout. No other engine
// of the same store and queue may be running.
func NewEngine(tb testing.TB, store *mongostore.Store, opts flow.Options) *flow.Engine {
	tb.Helper()
	opts.LeaseFor = cmp.Or(opts.LeaseFor, lease)
	e, err := flow.New(store, opts)
	require.NoError(tb, err)
	admin.ForStore(e.Store()).ExtendClaimTimeout()
	return e
}
