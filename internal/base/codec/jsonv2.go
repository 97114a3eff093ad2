//go:build go1.27 && goexperiment.jsonv2

package codec

import "encoding/json/v2"

// UsesJSONv2 is true if encoding/json is implemented by encoding/json/v2, as it is from Go 1.27.
const UsesJSONv2 = true

type (
	marshalerTo     = json.MarshalerTo
	unmarshalerFrom = json.UnmarshalerFrom
)
