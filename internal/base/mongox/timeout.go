package mongox

import (
	"reflect"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// ClientTimeout returns the client's Timeout option, or 0 if it is unset. Code that sets its own deadline
// needs the value, because the driver ignores Timeout when a context has a deadline. The driver has no
// getter, so a private field is read by reflection. The result is 0 if the driver lacks that field.
func ClientTimeout(client *mongo.Client) time.Duration {
	field := reflect.ValueOf(client).Elem().FieldByName("timeout")
	if field.Kind() != reflect.Pointer || field.IsNil() || field.Elem().Kind() != reflect.Int64 {
		return 0
	}
	return time.Duration(field.Elem().Int())
}
