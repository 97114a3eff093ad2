package mongotest

import (
	"reflect"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// EveryClientOption returns client options with every BSON option enabled and [ForeignRegistry] set. It
// leaves the read and write concerns unset: they apply to the user's own transactions, and a majority read
// does not immediately see a w:1 commit.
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

// ForeignRegistry returns a BSON registry that decodes documents, arrays and int32 values to unusual types
// and alters every encoded string, to expose code that depends on the client's registry.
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
