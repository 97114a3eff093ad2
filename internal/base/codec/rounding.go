package codec

import (
	"bytes"
	"encoding/json"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
)

var holdsInterfaceCache sync.Map // keyed by reflect.Type

// HoldsInterface reports whether a value of type t can hold an interface, even in an unexported field. If it cannot,
// every number in it has a declared type, so a decoder need not guess the type.
func HoldsInterface(t reflect.Type) bool {
	holds, ok := holdsInterfaceCache.Load(t)
	if !ok {
		holds, _ = holdsInterfaceCache.LoadOrStore(t, reachesInterface(t, map[reflect.Type]bool{}))
	}
	return holds.(bool)
}

func reachesInterface(t reflect.Type, visited map[reflect.Type]bool) bool {
	if visited[t] {
		return false
	}
	visited[t] = true
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return reachesInterface(t.Elem(), visited)
	case reflect.Struct:
		for i := range t.NumField() {
			if reachesInterface(t.Field(i).Type, visited) {
				return true
			}
		}
	}
	return t.Kind() == reflect.Interface
}

// FindRoundedInteger detects a codec that rounds a big integer in v to a float64, as encoding/json does for an int64 in an interface. It
// returns the path of that integer, such as .ids[1]. An integer that the codec omits or converts in another way is not reported.
//
// text is the JSON of v, or nil if the caller does not have it. decode must return v after the codec has encoded and decoded it, or nil. It
// is called only if v may contain an integer beyond 2^53.
func FindRoundedInteger(v any, text []byte, decode func() any) (path string, found bool) {
	if text == nil {
		text = marshalOrNil(v)
	}
	if !hasManyDigitsInARow(text) {
		return "", false
	}
	decoded := decode()
	countBefore := countLiterals(text)
	countAfter := countLiterals(marshalOrNil(decoded))
	before := sync.OnceValue(func() bigNumbers { return bigNumbersOf(v) })
	after := sync.OnceValue(func() bigNumbers { return bigNumbersOf(decoded) })
	for number := range numberLiterals(text) {
		literal := string(number)
		if !isBigInteger(literal) || fitsFloat64(literal) {
			continue
		}
		if rounded := roundedLiteral(literal); rounded != literal {
			found = countAfter[literal] < countBefore[literal] && countAfter[rounded] > countBefore[rounded]
		} else { // rounding leaves the literal unchanged, so compare the Go types
			found = before().integers[literal] && !after().integers[literal] && after().floats[literal]
		}
		if found {
			return pathOfLiteral(text, literal), true
		}
	}
	return "", false
}

// marshalOrNil returns the JSON of v, or nil if encoding/json fails or panics. A failure is not an error, because the user's custom codec
// may support values that encoding/json does not.
func marshalOrNil(v any) (text []byte) {
	defer func() { _ = recover() }()
	text, _ = json.Marshal(v)
	return text
}

func countLiterals(text []byte) map[string]int {
	counts := map[string]int{}
	for literal := range numberLiterals(text) {
		counts[string(literal)]++
	}
	return counts
}

func pathOfLiteral(text []byte, literal string) string {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	var tree any
	_ = decoder.Decode(&tree) // the text is valid
	steps, _ := findNumber(tree, json.Number(literal))
	slices.Reverse(steps)
	return strings.Join(steps, "")
}

// findNumber returns the steps of a path, the last one first. Prepending each step to a string would copy the path once for each level.
func findNumber(tree any, number json.Number) (steps []string, found bool) {
	switch tree := tree.(type) {
	case json.Number:
		return nil, tree == number
	case []any:
		for i, item := range tree {
			if steps, found := findNumber(item, number); found {
				return append(steps, "["+strconv.Itoa(i)+"]"), true
			}
		}
	case map[string]any:
		for _, key := range slices.Sorted(maps.Keys(tree)) {
			if steps, found := findNumber(tree[key], number); found {
				return append(steps, "."+key), true
			}
		}
	}
	return nil, false
}
