//go:build goexperiment.jsonv2

package codec

import "encoding/json/v2"

// UsesJSONv2 is true if encoding/json is implemented by encoding/json/v2, as it is without GOEXPERIMENT=nojsonv2.
const UsesJSONv2 = true

type (
	marshalerTo     = json.MarshalerTo
	unmarshalerFrom = json.UnmarshalerFrom
)
