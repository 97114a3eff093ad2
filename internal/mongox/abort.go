package mongox

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/wait"
)

const resendInterval = 100 * time.Millisecond

// AbortTransaction aborts the session's open transaction, and retries until the server replies or ctx is done.
// before is the session's operation time at the start of the transaction. w is the write concern: 1 or "majority".
//
// Session.AbortTransaction reports no error, and gives up if the pool is paused or a handshake fails. The server then
// holds the transaction's locks for a minute.
func AbortTransaction(ctx context.Context, session *mongo.Session, before *bson.Timestamp, w any) {
	if now := session.OperationTime(); now == nil || before != nil && now.Equal(*before) {
		// The session shows no reply since the transaction began, so only the driver knows whether there is anything to abort.
		_ = session.AbortTransaction(ctx)
		return
	}
	// Encoded here, because the client's registry may alter strings.
	command, _ := bson.Marshal(bson.D{{Key: "abortTransaction", Value: 1}, {Key: "writeConcern", Value: bson.D{{Key: "w", Value: w}}}})
	ResendUntilReply(mongo.NewSessionContext(ctx, session), func(ctx context.Context) error {
		return session.Client().Database("admin").RunCommand(ctx, bson.Raw(command)).Err()
	})
	AbortInDriverOnly(ctx, session)
}

// AbortInDriverOnly aborts the transaction in the driver only: with an expired context, no command is sent.
func AbortInDriverOnly(ctx context.Context, session *mongo.Session) {
	expired, cancel := context.WithDeadline(ctx, time.Now())
	defer cancel()
	_ = session.AbortTransaction(expired)
}

// ResendUntilReply calls send until the server replies without asking for a retry, or until ctx is done or the client is closed.
func ResendUntilReply(ctx context.Context, send func(context.Context) error) {
	for {
		err := send(ctx)
		var reply mongo.CommandError
		isRejected := errors.As(err, &reply) && reply.Code != 0 && !reply.HasErrorLabel("RetryableWriteError")
		if err == nil || isRejected || errors.As(err, new(mongo.WriteException)) ||
			errors.Is(err, mongo.ErrClientDisconnected) || !wait.For(ctx, resendInterval) {
			return
		}
	}
}
