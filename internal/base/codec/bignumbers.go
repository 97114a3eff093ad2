package codec

import (
	"bytes"
	"encoding/json"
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

// hasManyDigitsInARow reports whether text has enough consecutive digits to contain a big integer. It is much faster than parsing.
func hasManyDigitsInARow(text []byte) bool {
	digits := 0
	for _, c := range text {
		if c < '0' || c > '9' {
			digits = 0
			continue
		}
		digits++
		if digits == minBigIntegerWidth {
			return true
		}
	}
	return false
}

// numberLiterals yields the numbers of valid JSON text, in order.
func numberLiterals(text []byte) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for i := 0; i < len(text); i++ {
			switch c := text[i]; {
			case c == '"':
				for i++; i < len(text) && text[i] != '"'; i++ {
					if text[i] == '\\' {
						i++
					}
				}
			case c == '-' || c >= '0' && c <= '9':
				end := len(text) - len(bytes.TrimLeft(text[i:], "0123456789+-.eE"))
				if !yield(text[i:end]) {
					return
				}
				i = end - 1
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
	return isBigInteger(literal) && roundedLiteral(literal) == literal
}

// fitsFloat64 reports whether a float64 can hold the integer without rounding it.
func fitsFloat64(integer string) bool {
	f, _ := strconv.ParseFloat(integer, 64)
	return strconv.FormatFloat(f, 'f', 0, 64) == integer
}

// bigNumbers holds the JSON literals of the numbers beyond 2^53 in a Go value, in one set for floats and one for integers.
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
			n.addInteger(string(literal))
		}
	case v.Type() == reflect.TypeFor[big.Int]() && v.CanInterface():
		integer := v.Interface().(big.Int)
		n.addInteger(integer.String())
	case v.CanInt():
		n.addInteger(strconv.FormatInt(v.Int(), 10))
	case v.CanUint():
		n.addInteger(strconv.FormatUint(v.Uint(), 10))
	case v.CanFloat() && math.Abs(v.Float()) > maxSmallNumber:
		n.floats[strconv.FormatFloat(v.Float(), 'f', -1, v.Type().Bits())] = true
	case kind == reflect.Interface, kind == reflect.Pointer && n.visited.tryMarkVisited(v, 1):
		n.add(v.Elem())
	case kind == reflect.Struct:
		for i := range v.NumField() {
			if !isHiddenFromJSON(v.Type().Field(i)) {
				n.add(v.Field(i))
			}
		}
	case kind == reflect.Array, kind == reflect.Slice && v.Type().Elem().Kind() != reflect.Uint8 && n.visited.tryMarkVisited(v, v.Len()):
		for i := range v.Len() {
			n.add(v.Index(i))
		}
	case kind == reflect.Map && n.visited.tryMarkVisited(v, v.Len()):
		for entries := v.MapRange(); entries.Next(); {
			n.add(entries.Value())
		}
	}
}

func (n bigNumbers) addInteger(literal string) {
	if isBigInteger(literal) {
		n.integers[literal] = true
	}
}
