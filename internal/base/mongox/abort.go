package mongox

import (
	"context"
	"errors"
	"reflect"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/session" //nolint:staticcheck // only this package names the states of a transaction
)

const (
	abortResendInterval = 100 * time.Millisecond
	abortReplyTimeout   = 5 * time.Second // an outage can leave a connection open that never answers
	maxAbortResends     = 8               // limits a client's concurrent resends; thousands of aborts can be pending under overload
)

// AbortOnServer aborts the session's transaction, and retries until the server replies, ctx is done or the client is closed. It returns
// the error of the last try; see IsAnswered. w is the write concern: 1 or "majority".
//
// Session.AbortTransaction is not enough: it reports no error, and gives up if the pool is paused or a handshake fails. The
// server then holds the transaction's locks for a minute.
//
// After AbortOnServer, the driver still considers the transaction open. Later commands in the session therefore fail,
// instead of running outside the transaction.
func AbortOnServer(ctx context.Context, sess *mongo.Session, w any) (isResent bool, _ error) {
	if IsStarting(sess) {
		return false, nil
	}
	command := bson.D{{Key: "abortTransaction", Value: 1}, {Key: "writeConcern", Value: bson.D{{Key: "w", Value: w}}}}
	return resendUntilReply(mongo.NewSessionContext(ctx, sess), sess.Client(), command)
}

// KillSession aborts the session's transaction on every shard, through any mongos. It needs no privilege, and retries like AbortOnServer.
// The strict Stable API lacks the command.
func KillSession(ctx context.Context, sess *mongo.Session) error {
	_, err := resendUntilReply(WithoutSession(ctx), sess.Client(), bson.D{{Key: "killSessions", Value: bson.A{sess.ID()}}})
	return err
}

// IsAnswered reports whether the server has processed a command that returned err, so that a resend would change nothing.
func IsAnswered(err error) bool {
	return err == nil || IsRejection(err) || errors.As(err, new(mongo.WriteException))
}

func resendUntilReply(ctx context.Context, client *mongo.Client, command bson.D) (isResent bool, _ error) {
	encoded, _ := bson.Marshal(command) // the client's registry may alter strings
	var backoff Backoff
	for release := func() {}; ; isResent = true {
		try, cancel := context.WithTimeout(ctx, abortReplyTimeout)
		err := client.Database("admin").RunCommand(try, bson.Raw(encoded)).Err()
		cancel()
		isDone := IsAnswered(err) || errors.Is(err, mongo.ErrClientDisconnected) || !backoff.Wait(ctx, err, abortResendInterval)
		release()
		if isDone {
			return isResent, err
		}
		if release, err = takeSlot(ctx, PoolOf(client).abortResends); err != nil {
			return isResent, err
		}
	}
}

// IsStarting reports whether the session's transaction has sent no command. The driver has no getter, so a private field is read by
// reflection. If the driver lacks that field, the result is false, which must only cost the caller time.
func IsStarting(sess *mongo.Session) bool {
	client := reflect.Indirect(reflect.ValueOf(sess).Elem().FieldByName("clientSession"))
	if client.Kind() != reflect.Struct {
		return false
	}
	state := client.FieldByName("TransactionState")
	return state.CanUint() && state.Uint() == uint64(session.Starting)
}

// AbortInDriverOnly makes the driver consider the transaction aborted, without contacting the server. It passes an expired
// context, with which the driver sends no command.
func AbortInDriverOnly(ctx context.Context, sess *mongo.Session) {
	expired, cancel := context.WithDeadline(ctx, time.Now())
	defer cancel()
	_ = sess.AbortTransaction(expired)
}
