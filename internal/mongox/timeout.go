package mongox

import (
	"reflect"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// ClientTimeout returns the client's Timeout option, or 0 if it is unset. The driver ignores that option when
// a context has a deadline, so code that sets deadlines must apply it. The driver has no getter, so its
// private field is read by reflection; the result is 0 if that field is missing.
func ClientTimeout(client *mongo.Client) time.Duration {
	field := reflect.ValueOf(client).Elem().FieldByName("timeout")
	if field.Kind() != reflect.Pointer || field.IsNil() || field.Elem().Kind() != reflect.Int64 {
		return 0
	}
	return time.Duration(field.Elem().Int())
}
