package notify

import (
	"errors"
	"sync"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
)

// maxListenersPerGroup applies however large the client's pool is. Each listener occupies a connection that other commands then cannot use.
const maxListenersPerGroup = 4

// listenerGroup keeps the listeners that serve only watchers apart, so that a web server's calls cannot take the place of a relay.
type listenerGroup struct {
	client        *mongo.Client
	isForWatchers bool
}

var (
	errPoolTooSmall     = errors.New("connection pool is too small to listen for notifications: raise MaxPoolSize")
	errPoolSizeUnknown  = errors.New("cannot listen for notifications safely: this driver version does not reveal its connection pool size")
	errTooManyListeners = errors.New("too many stores on this client are already listening for notifications")
)

// listenerCounts counts the cursors that hold a connection to wait for notifications.
var listenerCounts = struct {
	sync.Mutex
	count map[listenerGroup]int
}{count: map[listenerGroup]int{}}

// reserveListenerConnection records that a listener occupies one of the client's connections, until release is
// called. It fails if the client has too many listeners, or would have no connection left for other commands.
func reserveListenerConnection(group listenerGroup, cursor *mongo.Cursor) (release func(), err error) {
	// mongox.Pool learns the size of the client's connection pool from a cursor, normally that of a claim. Behind a router (mongos),
	// claims have no cursor, so pass this one.
	mongox.PoolOf(group.client).LearnSize(cursor)
	size, known := mongox.PoolSize(cursor)
	listenerCounts.Lock()
	defer listenerCounts.Unlock()
	total := listenerCounts.count[listenerGroup{group.client, false}] + listenerCounts.count[listenerGroup{group.client, true}]
	switch {
	case !known:
		return nil, errPoolSizeUnknown
	case listenerCounts.count[group] == maxListenersPerGroup:
		return nil, errTooManyListeners
	case uint64(total)+1 >= size:
		return nil, errPoolTooSmall
	}
	listenerCounts.count[group]++
	return func() {
		listenerCounts.Lock()
		defer listenerCounts.Unlock()
		listenerCounts.count[group]--
		if listenerCounts.count[group] == 0 {
			delete(listenerCounts.count, group)
		}
	}, nil
}
