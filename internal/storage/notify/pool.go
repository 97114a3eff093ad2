package notify

import (
	"errors"
	"sync"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
)

// maxListenersPerClient limits how many stores may listen for notifications through one mongo.Client, however
// large its pool is. Each listener occupies a connection that other commands then cannot use.
const maxListenersPerClient = 4

var (
	errPoolTooSmall     = errors.New("connection pool is too small to listen for notifications: raise MaxPoolSize")
	errPoolSizeUnknown  = errors.New("cannot listen for notifications safely: this driver version does not reveal its connection pool size")
	errTooManyListeners = errors.New("too many stores on this client are already listening for notifications")
)

// listenersByClient counts, per client, the cursors that hold a connection to wait for notifications.
var listenersByClient = struct {
	sync.Mutex
	count map[*mongo.Client]int
}{count: map[*mongo.Client]int{}}

// reserveListenerConnection records that a listener occupies one of the client's connections, until release is
// called. It fails if the client has too many listeners, or would have no connection left for other commands.
func reserveListenerConnection(client *mongo.Client, cursor *mongo.Cursor) (release func(), err error) {
	// mongox.Pool learns the size of the client's connection pool from a cursor, normally that of a claim. Behind a router (mongos),
	// claims have no cursor, so pass this one.
	mongox.PoolOf(client).LearnSize(cursor)
	size, known := mongox.PoolSize(cursor)
	listenersByClient.Lock()
	defer listenersByClient.Unlock()
	switch n := listenersByClient.count[client]; {
	case !known:
		return nil, errPoolSizeUnknown
	case n == maxListenersPerClient:
		return nil, errTooManyListeners
	case uint64(n)+1 >= size:
		return nil, errPoolTooSmall
	}
	listenersByClient.count[client]++
	return func() {
		listenersByClient.Lock()
		defer listenersByClient.Unlock()
		listenersByClient.count[client]--
		if listenersByClient.count[client] == 0 {
			delete(listenersByClient.count, client)
		}
	}, nil
}
