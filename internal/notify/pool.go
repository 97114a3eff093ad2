package notify

import (
	"errors"
	"math"
	"reflect"
	"sync"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// A waiting cursor holds a connection, so the listeners of one client must never take its whole pool.

const maxListeners = 4 // per client, however large its pool is

var (
	errPoolTooSmall     = errors.New("connection pool is too small to listen for notifications: raise MaxPoolSize")
	errPoolSizeUnknown  = errors.New("cannot read the connection pool size from this driver version")
	errTooManyListeners = errors.New("too many stores on this client are already listening for notifications")
)

// listenersByClient counts the waiting cursors of each client.
var listenersByClient = struct {
	sync.Mutex
	count map[*mongo.Client]int
}{count: map[*mongo.Client]int{}}

// reserveConnection allows a cursor of client to wait until release is called, if that leaves a connection
// for other commands.
func reserveConnection(client *mongo.Client, cursor *mongo.Cursor) (release func(), err error) {
	size, known := poolSize(cursor)
	listenersByClient.Lock()
	defer listenersByClient.Unlock()
	switch n := listenersByClient.count[client]; {
	case !known:
		return nil, errPoolSizeUnknown
	case n == maxListeners:
		return nil, errTooManyListeners
	case uint64(n)+1 >= size:
		return nil, errPoolTooSmall
	}
	listenersByClient.count[client]++
	return func() {
		listenersByClient.Lock()
		defer listenersByClient.Unlock()
		if listenersByClient.count[client]--; listenersByClient.count[client] == 0 {
			delete(listenersByClient.count, client)
		}
	}, nil
}

// poolSize returns the MaxPoolSize of a cursor's client. The driver has no getter, and measuring would block
// a small pool, so the size is read by reflection from the server's configuration, which is immutable.
func poolSize(cursor *mongo.Cursor) (size uint64, known bool) {
	v := reflect.ValueOf(cursor)
	for _, field := range []string{"bc", "server", "Server", "cfg", "maxConns"} {
		for v.Kind() == reflect.Pointer || v.Kind() == reflect.Interface {
			v = v.Elem()
		}
		if v.Kind() != reflect.Struct {
			return 0, false
		}
		v = v.FieldByName(field)
	}
	switch {
	case !v.CanUint():
		return 0, false
	case v.Uint() == 0: // unlimited
		return math.MaxUint64, true
	}
	return v.Uint(), true
}
