package codec

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"iter"
	"math"
	"math/big"
	"reflect"
	"strconv"
	"strings"
)

// A number is big if its magnitude exceeds 2^53, beyond which a float64 cannot hold every integer.
const (
	maxSmallNumber     = 1 << 53
	maxSmallLiteral    = "9007199254740992"
	minBigIntegerWidth = len(maxSmallLiteral)
)

// mayHaveBigInteger reports whether text has enough consecutive digits for a big integer, at a place where a number can begin. It is much
// faster than parsing, because it reads only every 16th byte of most text.
func mayHaveBigInteger(text []byte) bool {
	isDigit := func(i int) bool { return i >= 0 && i < len(text) && text[i] >= '0' && text[i] <= '9' }
	for i := minBigIntegerWidth - 1; i < len(text); i += minBigIntegerWidth {
		if !isDigit(i) {
			continue
		}
		start := i
		for isDigit(start - 1) {
			start--
		}
		for isDigit(i) {
			i++
		}
		if i-start >= minBigIntegerWidth && (start == 0 || strings.IndexByte(":,[-"+jsonSpace, text[start-1]) >= 0) {
			return true
		}
	}
	return false
}

// numberLiterals yields the numbers of JSON text, in order.
func numberLiterals(text []byte) iter.Seq[string] {
	return func(yield func(string) bool) {
		dec := jsontext.NewDecoder(bytes.NewBuffer(text), json.DefaultOptionsV1())
		for token, err := dec.ReadToken(); err == nil; token, err = dec.ReadToken() {
			if token.Kind() == jsontext.KindNumber && !yield(token.String()) {
				return
			}
		}
	}
}

func isBigInteger(literal string) bool {
	digits := strings.TrimPrefix(literal, "-")
	isLong := len(digits) > minBigIntegerWidth || len(digits) == minBigIntegerWidth && digits > maxSmallLiteral
	return isLong && !strings.ContainsAny(digits, ".eE")
}

// roundedLiteral returns the literal that encoding/json writes for the float64 nearest to an integer.
func roundedLiteral(integer string) string {
	f, _ := strconv.ParseFloat(integer, 64)
	text, _ := json.Marshal(f) // empty if the integer is out of range
	return string(text)
}

// isAmbiguous reports whether literal could be the JSON of either a big integer or a float64. For example, encoding/json writes
// 1234567890123456800 for that int64, and also for the nearest float64, whose exact value is 1234567890123456768.
func isAmbiguous(literal string) bool {
	const maxDigitsOfFloat = 17 // checking that first spares most integers the slow conversion
	return isBigInteger(literal) && len(strings.Trim(literal, "-0")) <= maxDigitsOfFloat && roundedLiteral(literal) == literal
}

// fitsFloat64 reports whether a float64 can hold the integer without rounding it.
func fitsFloat64(integer string) bool {
	f, _ := strconv.ParseFloat(integer, 64)
	return strconv.FormatFloat(f, 'f', 0, 64) == integer
}

// bigNumbers holds the JSON literals of a Go value's floats beyond 2^53, and of its ambiguous integers.
type bigNumbers struct {
	floats, integers map[string]bool
	visited          visitedRefs
}

// bigNumbersOf collects the big numbers in v. It skips unexported fields, which another goroutine may be changing.
func bigNumbersOf(v any) bigNumbers {
	n := bigNumbers{map[string]bool{}, map[string]bool{}, visitedRefs{}}
	n.add(reflect.ValueOf(v))
	return n
}

func (n bigNumbers) add(v reflect.Value) {
	switch kind := v.Kind(); {
	case !v.IsValid():
	case v.Type() == reflect.TypeFor[json.Number]():
		n.addInteger(v.String())
	case v.Type() == reflect.TypeFor[json.RawMessage]():
		for literal := range numberLiterals(v.Bytes()) {
			n.addInteger(literal)
		}
	case v.Type() == reflect.TypeFor[big.Int]() && v.CanInterface():
		integer := v.Interface().(big.Int)
		n.addInteger(integer.String())
	case v.CanInt() && (v.Int() > maxSmallNumber || v.Int() < -maxSmallNumber):
		n.addInteger(strconv.FormatInt(v.Int(), 10))
	case v.CanUint() && v.Uint() > maxSmallNumber:
		n.addInteger(strconv.FormatUint(v.Uint(), 10))
	case v.CanFloat() && math.Abs(v.Float()) > maxSmallNumber:
		n.floats[strconv.FormatFloat(v.Float(), 'f', -1, v.Type().Bits())] = true
	case kind == reflect.Interface, kind == reflect.Pointer && n.visited.tryMarkVisited(v, 1):
		n.add(v.Elem())
	case kind == reflect.Struct:
		for _, f := range layoutOf(v.Type()).current {
			field, _ := v.FieldByIndexErr(f.index) // invalid behind a nil pointer
			n.add(field)
		}
	case kind == reflect.Array, kind == reflect.Slice && v.Type().Elem().Kind() != reflect.Uint8 && n.visited.tryMarkVisited(v, v.Len()):
		for i := range v.Len() {
			n.add(v.Index(i))
		}
	case kind == reflect.Map && n.visited.tryMarkVisited(v, v.Len()):
		n.addEntries(v)
	}
}

func (n bigNumbers) addEntries(m reflect.Value) {
	if m.Type() == reflect.TypeFor[map[string]any]() && m.CanInterface() { // reflection would copy each value
		for _, value := range m.Interface().(map[string]any) {
			n.add(reflect.ValueOf(value))
		}
		return
	}
	for entries := m.MapRange(); entries.Next(); {
		n.add(entries.Value())
	}
}

func (n bigNumbers) addInteger(literal string) {
	if isAmbiguous(literal) {
		n.integers[literal] = true
	}
}

// visitedRefs keeps a search from looping on a cycle.
type visitedRefs map[visitedRef]bool

type visitedRef struct {
	addr uintptr
	len  int
	typ  reflect.Type
}

// tryMarkVisited records the pointer, slice or map v. It returns false if v is nil or was already visited.
func (w visitedRefs) tryMarkVisited(v reflect.Value, length int) bool {
	p := visitedRef{addr: v.Pointer(), len: length, typ: v.Type()}
	if v.IsNil() || w[p] {
		return false
	}
	w[p] = true
	return true
}
