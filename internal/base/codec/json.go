package codec

import (
	"cmp"
	"encoding"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strconv"
	"strings"
)

var (
	// The defaults of version 2 would change stored forms. Like harel, the encoder escapes only what JSON requires.
	encodeOptions = jsonv2.JoinOptions(json.DefaultOptionsV1(),
		jsontext.AllowInvalidUTF8(false), jsontext.EscapeForHTML(false), jsontext.EscapeForJS(false))

	// These options also call a marshaler with a pointer receiver for a value that is not addressable. They are slower.
	pointerMethodOptions = jsonv2.JoinOptions(encodeOptions,
		json.CallMethodsWithLegacySemantics(false),
		jsonv2.WithMarshalers(jsonv2.JoinMarshalers(
			jsonv2.MarshalToFunc(marshalKeyAsVersion1[jsonv2.MarshalerTo]),
			jsonv2.MarshalToFunc(marshalKeyAsVersion1[jsonv2.Marshaler]),
			jsonv2.MarshalToFunc(marshalKeyAsVersion1[encoding.TextAppender]),
			jsonv2.MarshalToFunc(marshalKeyAsVersion1[encoding.TextMarshaler]))))
)

// marshalKeyAsVersion1 keeps the form of map keys. Without legacy semantics the encoder would call a key's MarshalJSON, but no decoder of
// stored data calls its UnmarshalJSON.
func marshalKeyAsVersion1[T any](enc *jsontext.Encoder, v T) error {
	container, tokens := enc.StackIndex(enc.StackDepth())
	if container != jsontext.KindBeginObject || tokens%2 != 0 {
		return errors.ErrUnsupported
	}
	var key any = v
	if _, isDecoded := key.(encoding.TextUnmarshaler); !isDecoded { // a MarshalText with a pointer receiver would make the key undecodable
		key = reflect.ValueOf(v).Elem().Interface()
	}
	return jsonv2.MarshalEncode(enc, key, json.CallMethodsWithLegacySemantics(true), jsonv2.WithMarshalers(nil))
}

// EncodeJSON returns the JSON of a user's value, or an *EncodeError if that JSON would lose data. Pass the final text to MarkIntegers.
//
// readAs is the type into which the library will decode the JSON. It is nil if the receiver chooses the type, so that v's own type need not
// be able to decode it.
func EncodeJSON(v any, readAs reflect.Type) ([]byte, error) {
	found := inspect(v, readAs)
	text, err := jsonv2.Marshal(v, found.options())
	switch {
	case err != nil:
		return nil, &EncodeError{Reason: "cannot be encoded" + locateFailure(v, found.options()) + ": " + err.Error(), Cause: err}
	case found.loss != nil:
		return nil, found.lossWithPath()
	case found.mayNotDecode && readAs != nil:
		err = checkDecodes(readAs, text, v)
	}
	if err == nil && found.mayRoundIntegers {
		err = CheckIntegersAreKept(v, text, func() any {
			decoded, _ := decodeAs(cmp.Or(readAs, reflect.TypeOf(v)), text, v) // a type that is only sent need not be decodable
			return decoded
		})
	}
	return text, err
}

// locateFailure encodes v again to find the part at which the encoder fails, because the errors of version 1 do not say. The result is
// empty for the whole value, and otherwise a phrase such as ` at "lines.1.price"`.
func locateFailure(v any, opts jsonv2.Options) string {
	enc := jsontext.NewEncoder(io.Discard, opts)
	if jsonv2.MarshalEncode(enc, v) == nil {
		return ""
	}
	at := enc.StackPointer() // the last name or item that was written
	container, tokens := enc.StackIndex(enc.StackDepth())
	if tokens > 0 && (container == jsontext.KindBeginArray || tokens%2 == 0) {
		at = at.Parent()
	}
	if container == jsontext.KindBeginArray {
		at = at.AppendToken(strconv.FormatInt(tokens, 10))
	}
	if at == "" {
		return ""
	}
	return " at " + quotePointer(at)
}

func quotePointer(at jsontext.Pointer) string {
	return fmt.Sprintf("%.200q", strings.Join(slices.Collect(at.Tokens()), "."))
}

// EncodeJSONUnchecked is like EncodeJSON, but drops what JSON cannot hold. Use it for a value that is compared, and not stored. Such a
// value may come from older data, which has not been checked.
func EncodeJSONUnchecked(v any) ([]byte, error) {
	return jsonv2.Marshal(v, inspect(v, nil).options(), jsontext.AllowInvalidUTF8(true))
}

// CheckRawJSON returns an *EncodeError unless text is JSON that a parser in any language can read.
func CheckRawJSON(text []byte) error {
	if jsontext.Value(text).IsValid(jsontext.AllowDuplicateNames(true)) {
		return nil
	}
	return &EncodeError{Reason: "is a json.RawMessage with invalid JSON, invalid UTF-8 or half of a surrogate pair"}
}

// DecodeJSON is like json.Unmarshal, with two differences. It also reads the form that Go 1.26 has written (see ToCurrentForm), and it does
// not round a big integer that it decodes into an interface (see keepBigIntegers).
func DecodeJSON(text []byte, v any) error {
	t := reflect.TypeOf(v)
	current := ToCurrentForm(text, t)
	if t == nil || !HoldsInterface(t) || !mayHaveBigInteger(text) {
		return json.Unmarshal(current, v)
	}
	return jsonv2.Unmarshal(current, v, json.DefaultOptionsV1(), keepBigIntegers(text, t))
}
