//go:build !goexperiment.jsonv2

package codec

// UsesJSONv2 is true if encoding/json is implemented by encoding/json/v2, as it is without GOEXPERIMENT=nojsonv2.
const UsesJSONv2 = false

// No type implements these interfaces, because this encoding/json calls neither MarshalJSONTo nor UnmarshalJSONFrom.
type (
	marshalerTo     interface{ marshalJSONTo() }
	unmarshalerFrom interface{ unmarshalJSONFrom() }
)
