package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestFailedAppendCannotBeCommitted(t *testing.T) {
	t.Parallel()
	for _, command := range []string{"find", "findAndModify", "insert"} {
		for _, isOwnSession := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, own session %t", command, isOwnSession), func(t *testing.T) {
				t.Parallel()
				u := newTxnFixture(t)
				u.proxy.OnRequest(mongotest.Always(mongotest.Reject(mongox.CodeAtlasError), command))
				ignoreError := func(ctx context.Context) error {
					require.Error(t, u.store.Append(ctx, msg("e-1", "k")))
					return nil
				}
				if isOwnSession {
					require.Error(t, u.coll.Database().Client().UseSession(t.Context(), func(ctx context.Context) error {
						session := mongo.SessionFromContext(ctx)
						return errors.Join(session.StartTransaction(), ignoreError(ctx), session.CommitTransaction(ctx))
					}))
				} else {
					require.Error(t, u.store.Transaction(t.Context(), ignoreError))
				}

				u.append(t, msg("e-1", "k"))
				require.Equal(t, "h:e-1", u.claimOne(t).ID)
			})
		}
	}
}

func TestFailedAppendReportsThatItCouldNotAbort(t *testing.T) {
	t.Parallel()
	u := newTxnFixture(t)
	require.NoError(t, u.coll.Database().Client().UseSession(t.Context(), func(ctx context.Context) error {
		session := mongo.SessionFromContext(ctx)
		require.NoError(t, session.StartTransaction())
		short, cancel := context.WithCancel(ctx)
		defer cancel()
		u.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command != "insert" && m.Command != "abortTransaction" {
				return mongotest.Pass
			}
			cancel()
			return mongotest.Drop
		})
		require.ErrorContains(t, u.store.Append(short, msg("e-1", "k")), "must be aborted")
		u.proxy.OnRequest(nil)
		return session.AbortTransaction(ctx)
	}))
}

func TestFailedClaimReleasesItsLeases(t *testing.T) {
	t.Parallel()
	for _, collection := range []string{"outbox_deliveries", "outbox_events"} {
		t.Run(collection, func(t *testing.T) {
			t.Parallel()
			b := newBundle(t)
			b.append(t, msg("e-1", "k"), msg("e-2", ""))
			s, proxy := b.storeBehindProxy(t)
			proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
				target, _ := m.Request.Index(0).Value().StringValueOK()
				if m.Command != "update" && proxy.Seen("update") > 0 && target == collection {
					return mongotest.Reject(mongox.CodeAtlasError)
				}
				return mongotest.Pass
			})

			_, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
			require.Error(t, err)

			claimed := b.claim(t, 10)
			require.Len(t, claimed, 2)
			require.Equal(t, []int{1, 1}, []int{claimed[0].Attempt, claimed[1].Attempt})
		})
	}
}
