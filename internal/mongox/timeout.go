package mongox

import (
	"reflect"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// Package limits tells what time limit a client of the driver has.

// ClientTimeout is the Timeout of client's options; 0: it has none. The driver applies it only
// where a ctx has no deadline, so who makes a deadline has to know it, and the driver has
// no method that tells it. Its own field is read, and a driver without such a field is taken
// for one without a limit.
func ClientTimeout(client *mongo.Client) time.Duration {
	field := reflect.ValueOf(client).Elem().FieldByName("timeout")
	if field.Kind() != reflect.Pointer || field.IsNil() || field.Elem().Kind() != reflect.Int64 {
		return 0
	}
	return time.Duration(field.Elem().Int())
}
