package jobs

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// TransactionTime is how long InDriverTransaction keeps a transaction open after its write.
const TransactionTime = 300 * time.Millisecond

// InDriverTransaction calls write in a transaction of the driver, and returns the time at which the commit began.
func InDriverTransaction(ctx context.Context, client *mongo.Client, write Call) (commitStart time.Time, err error) {
	session, err := client.StartSession()
	if err != nil {
		return time.Time{}, err
	}
	defer session.EndSession(ctx)
	_, err = session.WithTransaction(ctx, func(ctx context.Context) (any, error) {
		err := write(ctx)
		if err != nil {
			return nil, err
		}
		time.Sleep(TransactionTime)
		commitStart = time.Now()
		return nil, nil
	})
	return commitStart, err
}
