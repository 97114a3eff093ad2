package mongotest

import (
	"reflect"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// EveryClientOption sets every option of encoding and decoding at once. The concerns
// are left alone: they rule the user's own transactions, and a majority read does not
// see at once what one with w:1 has committed.
func EveryClientOption() *options.ClientOptions {
	bsonOpts := &options.BSONOptions{}
	flags := reflect.ValueOf(bsonOpts).Elem()
	for i := range flags.NumField() {
		if f := flags.Field(i); f.Kind() == reflect.Bool {
			f.SetBool(true)
		}
	}
	return options.Client().SetBSONOptions(bsonOpts).SetRegistry(ForeignRegistry())
}

// ForeignRegistry makes embedded documents, and times, what others do not expect.
func ForeignRegistry() *bson.Registry {
	r := bson.NewRegistry()
	r.RegisterTypeMapEntry(bson.TypeEmbeddedDocument, reflect.TypeFor[map[string]any]())
	r.RegisterTypeMapEntry(bson.TypeArray, reflect.TypeFor[[]any]())
	r.RegisterTypeMapEntry(bson.TypeInt32, reflect.TypeFor[float64]())
	r.RegisterTypeEncoder(reflect.TypeFor[string](), bson.ValueEncoderFunc(func(_ bson.EncodeContext, w bson.ValueWriter, v reflect.Value) error {
		return w.WriteString("another's " + v.String())
	}))
	return r
}
