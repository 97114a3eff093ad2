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
	errPoolTooSmall = errors.New("the client has no connection to spare: raise its MaxPoolSize")
	errPoolUnknown  = errors.New("the size of the connection pool cannot be read from this version of the driver")
	errTooMany      = errors.New("other stores of the same client wait already, each on a connection")
)

// listeners counts the waiting cursors of each client.
var listeners = struct {
	sync.Mutex
	count map[*mongo.Client]int
}{count: map[*mongo.Client]int{}}

// reserveConnection allows a cursor of client to wait until release is called, if that leaves a connection
// for other commands.
func reserveConnection(client *mongo.Client, cursor *mongo.Cursor) (release func(), err error) {
	size, known := poolSize(cursor)
	listeners.Lock()
	defer listeners.Unlock()
	switch n := listeners.count[client]; {
	case !known:
		return nil, errPoolUnknown
	case n == maxListeners:
		return nil, errTooMany
	case uint64(n)+1 >= size:
		return nil, errPoolTooSmall
	}
	listeners.count[client]++
	return func() {
		listeners.Lock()
		defer listeners.Unlock()
		if listeners.count[client]--; listeners.count[client] == 0 {
			delete(listeners.count, client)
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
