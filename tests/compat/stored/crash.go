package stored

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// crashWhen calls work with a client of its own, and disconnects that client once isReady reports true. The database
// is then as a killed process leaves it. A handler that hangs must return when crashed is closed.
func crashWhen(ctx context.Context, uri string, isReady func() (bool, error), work func(ctx context.Context, client *mongo.Client, crashed <-chan struct{}) error) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	running, crash := context.WithCancel(ctx)
	defer crash()
	var workErr error
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		workErr = work(running, client, running.Done())
	}()
	for ready := false; !ready && err == nil; ready, err = isReady() {
		select {
		case <-ended:
			return errors.Join(errors.New("the process ended before its crash"), workErr, client.Disconnect(ctx))
		case <-time.After(10 * time.Millisecond):
		}
	}
	err = errors.Join(err, client.Disconnect(ctx))
	crash()
	<-ended // workErr now only reports the disconnected client
	return err
}
