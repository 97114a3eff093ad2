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
	ended := make(chan error, 1)
	go func() { ended <- work(running, client, running.Done()) }()
	for ready := false; !ready && err == nil; ready, err = isReady() {
		select {
		case err := <-ended:
			return errors.Join(errors.New("the process ended before its crash"), err, client.Disconnect(ctx))
		case <-time.After(10 * time.Millisecond):
		}
	}
	err = errors.Join(err, client.Disconnect(ctx))
	crash()
	<-ended // with an error of the disconnected client
	return err
}
