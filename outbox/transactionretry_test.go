package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// TestTransactionRetries checks that only an error of the transaction itself causes a retry, not an error
// that the callback got from another client.
func TestTransactionRetries(t *testing.T) { run(t, transactionRetryTests) }

// mailError imitates a retryable error of a mail or HTTP client.
type mailError struct{ cause error }

func (mailError) Error() string     { return "the mail server is busy" }
func (mailError) Retryable() bool   { return true }
func (e mailError) Unwrap() error   { return e.cause }
func (mailError) Temporary() bool   { return true }
func (mailError) Timeout() bool     { return false }
func (mailError) StatusCode() int   { return 503 }
func (mailError) ErrorCodes() []int { return []int{112} }

// labelError is an application error that implements HasErrorLabel.
type labelError struct {
	label bool
	cause error
}

func (labelError) Error() string               { return "labelled" }
func (e labelError) HasErrorLabel(string) bool { return e.label }
func (e labelError) Unwrap() error             { return e.cause }

var transactionRetryTests = tests{
	"ApplicationErrorIsNotRetried": func(t *testing.T, b *bundle) {
		for name, of := range map[string]error{
			"Retryable": mailError{}, "HasErrorLabel": labelError{label: true},
			"wrapped": fmt.Errorf("send: %w", mailError{}), "joined": errors.Join(errCallback, labelError{label: true}),
		} {
			runs := 0
			ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
			err := b.store.Transaction(ctx, func(ctx context.Context) error {
				runs++
				require.NoError(t, insert(ctx, b.business(), "b-1"))
				return of
			})
			cancel()
			require.Equal(t, of, err, name)
			require.Equal(t, 1, runs, name)
		}
		b.requireNothingStored(t)
	},

	"ConflictOfAnotherClientIsNotRetried": func(t *testing.T, b *bundle) {
		b.createBusiness(t)
		holder, sess := b.begin(t)
		require.NoError(t, insert(holder, b.business(), "hot"))
		other := b.server.Client(t)
		theirs := other.Database(b.db.Name()).Collection("business")
		for _, writes := range []bool{true, false} {
			runs := 0
			ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
			err := b.store.Transaction(ctx, func(ctx context.Context) error {
				runs++
				if writes {
					require.NoError(t, insert(ctx, b.business(), "b-1"))
				}
				sess, err := other.StartSession()
				require.NoError(t, err)
				defer sess.EndSession(t.Context())
				require.NoError(t, sess.StartTransaction())
				return fmt.Errorf("the ledger: %w", insert(mongo.NewSessionContext(t.Context(), sess), theirs, "hot"))
			})
			cancel()
			var conflict mongo.CommandError
			require.ErrorAs(t, err, &conflict)
			require.True(t, conflict.HasErrorLabel("TransientTransactionError"), "%v", err)
			require.Equal(t, 1, runs, "with writes of its own: %v", writes)
		}
		require.NoError(t, sess.AbortTransaction(holder))
		b.requireNothingStored(t)
	},

	"OwnConflictIsRetriedHoweverWrapped": func(t *testing.T, b *bundle) {
		b.createBusiness(t)
		for name, wrap := range map[string]func(ctx context.Context, err error) error{
			"unwrapped":                     func(_ context.Context, err error) error { return err },
			"wrapped by fmt.Errorf":         func(_ context.Context, err error) error { return fmt.Errorf("insert the order: %w", err) },
			"joined after another error":    func(_ context.Context, err error) error { return errors.Join(mongo.CommandError{Code: 1}, err) },
			"wrapped in an unlabeled error": func(_ context.Context, err error) error { return labelError{cause: err} },
			"wrapped in a labeled error":    func(_ context.Context, err error) error { return labelError{label: true, cause: err} },
			"wrapped in a retryable error":  func(_ context.Context, err error) error { return mailError{err} },
			"after the callback aborted": func(ctx context.Context, err error) error {
				return errors.Join(mongo.SessionFromContext(ctx).AbortTransaction(ctx), err)
			},
		} {
			holder, sess := b.begin(t)
			require.NoError(t, insert(holder, b.business(), "hot"))
			runs := 0
			require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
				if runs++; runs == 3 {
					require.NoError(t, sess.AbortTransaction(holder))
				}
				if err := insert(ctx, b.business(), "hot"); err != nil {
					return wrap(ctx, err)
				}
				return nil
			}), name)
			require.Equal(t, 3, runs, name)
			require.NoError(t, b.business().Drop(t.Context()))
			b.createBusiness(t)
		}
	},

	"CallbackThatCommittedIsNotRetried": func(t *testing.T, b *bundle) {
		runs := 0
		foreign := mongo.CommandError{Code: 112, Labels: []string{"TransientTransactionError"}}
		err := b.store.Transaction(t.Context(), func(ctx context.Context) error {
			runs++
			require.NoError(t, insert(ctx, b.business(), fmt.Sprint("b-", runs)))
			require.NoError(t, mongo.SessionFromContext(ctx).CommitTransaction(ctx))
			return foreign
		})
		require.Equal(t, foreign, err)
		require.Equal(t, 1, runs)
		require.Equal(t, []string{"b-1"}, idsIn(t, b.business()))
	},

	"NetworkErrorOfAnotherClientHasLimitedRetries": func(t *testing.T, b *bundle) {
		proxy := mongotest.NewProxy(t, b.server.Addr(t))
		other := b.server.Client(t, b.through(t, proxy)).Database(b.db.Name()).Collection("business")
		proxy.OnRequest(mongotest.Always(mongotest.Cut))
		runs := 0
		err := b.store.Transaction(t.Context(), func(ctx context.Context) error {
			runs++
			sess, err := other.Database().Client().StartSession()
			require.NoError(t, err)
			defer sess.EndSession(context.Background())
			require.NoError(t, sess.StartTransaction())
			return errors.Join(insert(ctx, b.business(), "b-1"), insert(mongo.NewSessionContext(ctx, sess), other, "b-2"))
		})
		require.True(t, mongo.IsNetworkError(err), "%v", err)
		require.LessOrEqual(t, runs, 10)
		b.requireNothingStored(t)
	},

	"EachHandlerErrorCountsAsAnAttempt": func(t *testing.T, b *bundle) {
		bus := b.newBus(t, outbox.BusConfig{})
		runs := 0
		subscribe(t, bus, "h", func(context.Context, outbox.Event[placed]) error {
			runs++
			return mailError{}
		}, outbox.SubscribeOptions{Transactional: true, MaxAttempts: 3, Timeout: mongotest.Timeout})
		b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})
		for want := 1; want <= 3; want++ {
			require.Zero(t, drain(t, bus))
			require.Equal(t, want, runs)
			require.EqualValues(t, want, b.doc(t, "h:e").Lookup("attempts").AsInt64())
			b.clock.Advance(time.Minute)
		}
		require.Equal(t, "dead", b.status(t, "h:e"))
	},
}
